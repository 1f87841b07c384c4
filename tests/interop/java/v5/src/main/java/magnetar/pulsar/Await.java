package magnetar.pulsar;

import java.util.concurrent.Callable;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.LockSupport;
import magnetar.Check;

/** Waits for what other threads or the broker bring about. */
final class Await {
    /** Without any progress. A client waits up to 30 s before it asks again after a kill. */
    static final long PATIENCE_SECONDS = Long.getLong("magnetar.patience", 60);

    private Await() {
    }

    /** Until nothing is left. It may take any time as long as less and less is. */
    static void progress(String what, Callable<Integer> left) throws Exception {
        int least = Integer.MAX_VALUE;
        long since = System.nanoTime();
        for (int now = left.call(); now > 0; now = left.call()) {
            if (now < least) {
                least = now;
                since = System.nanoTime();
            }
            long waited = System.nanoTime() - since;
            Check.that(what + ": stuck with " + now + " left", waited < TimeUnit.SECONDS.toNanos(PATIENCE_SECONDS));
            LockSupport.parkNanos(Math.clamp(waited / 10, 5_000_000, 500_000_000));
        }
    }

    static void until(String what, Callable<Boolean> holds) throws Exception {
        progress(what, () -> holds.call() ? 0 : 1);
    }
}
