import java.io.IOException;
import java.nio.file.*;
import java.util.*;
import java.util.concurrent.*;
import java.util.function.Function;
import java.util.stream.*;

/**
 * One run of a scenario, which has its own topic and group. Also has the checks and the runner that the programs share.
 *
 * <p>Compile a program with: javac -d CLASSES -cp JARS -sourcepath . PROGRAM.java
 */
abstract class Scenario {
    static final long TIMEOUT_MS = Long.getLong("timeout", 30) * 1000;
    static final String RUN = Long.toString(new Random().nextLong() >>> 24, 36);

    interface Steps<S extends Scenario> {
        void run(S scenario) throws Exception;
    }

    final String topic;
    final String group;
    final Deque<Runnable> cleanup = new ArrayDeque<>();

    Scenario(String name) {
        topic = name + "-" + RUN;
        group = "group-" + topic;
    }

    static void await(String what, Callable<Boolean> condition) throws Exception {
        long deadline = System.nanoTime() + TIMEOUT_MS * 1_000_000;
        while (!condition.call()) {
            check(System.nanoTime() < deadline, "timed out waiting for " + what);
            Thread.sleep(100);
        }
    }

    static void check(boolean condition, String failure) {
        if (!condition) throw new AssertionError(failure);
    }

    static void equal(Object expected, Object actual, String what) {
        check(Objects.equals(expected, actual), what + ": expected " + expected + ", got " + actual);
    }

    static void sameItems(Collection<String> expected, Collection<String> actual, String what) {
        equal(expected.stream().sorted().toList(), actual.stream().sorted().toList(), what);
    }

    /** Returns the scenarios that the arguments name after the addresses, or all if they name none. Exits on a mistake. */
    static List<String> selected(String[] args, int addresses, Set<String> all, String usage) {
        List<String> names = args.length > addresses ? List.of(args).subList(addresses, args.length) : List.copyOf(all);
        if (args.length < addresses || !all.containsAll(names)) {
            System.err.println("usage: " + usage + " [SCENARIO...]; the scenarios are " + all);
            System.exit(2);
        }
        return names;
    }

    /** Runs the named scenarios at the same time, prints a line for each, and returns whether all have passed. */
    static <S extends Scenario> boolean runAll(List<String> names, Map<String, Steps<S>> all, Function<String, S> create) throws Exception {
        ExecutorService threads = Executors.newCachedThreadPool();
        List<Future<Boolean>> results = new ArrayList<>();
        for (String name : names) results.add(threads.submit(() -> run(name, all.get(name), create.apply(name))));
        boolean passed = true;
        for (Future<Boolean> result : results) passed &= result.get();
        return passed;
    }

    private static <S extends Scenario> boolean run(String name, Steps<S> steps, S scenario) {
        long start = System.nanoTime();
        try {
            steps.run(scenario);
            System.out.printf("ok   %s (%.1f s)%n", name, (System.nanoTime() - start) / 1e9);
            return true;
        } catch (Throwable error) {
            String source = scenario.getClass().getName() + ".java";
            String lines = Arrays.stream(error.getStackTrace()).filter(frame -> source.equals(frame.getFileName()))
                    .map(frame -> "" + frame.getLineNumber()).collect(Collectors.joining(", "));
            String cause = error.getCause() == null ? "" : "; caused by " + error.getCause();
            System.out.printf("FAIL %s: %s (lines %s)%n", name, (error + cause).replace('\n', ' '), lines);
            return false;
        } finally {
            scenario.cleanup.forEach(Runnable::run);
        }
    }

    static void deleteFolder(Path folder) throws IOException {
        try (Stream<Path> files = Files.walk(folder)) {
            files.sorted(Comparator.reverseOrder()).forEach(file -> file.toFile().delete());
        }
    }
}
