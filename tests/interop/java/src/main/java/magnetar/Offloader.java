package magnetar;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import java.util.Properties;
import java.util.UUID;
import org.apache.bookkeeper.client.api.ReadHandle;
import org.apache.bookkeeper.common.util.OrderedScheduler;
import org.apache.bookkeeper.mledger.LedgerOffloader;
import org.apache.bookkeeper.mledger.LedgerOffloaderFactory;
import org.apache.bookkeeper.mledger.LedgerOffloaderStats;
import org.apache.bookkeeper.mledger.offload.OffloaderUtils;
import org.apache.pulsar.common.policies.data.OffloadPoliciesImpl;

/**
 * Reads an offloaded ledger with Apache Pulsar's offloader, and offloads it again under another UUID.
 *
 * <p>The arguments are the folder of the offloader's NAR, the endpoint, the bucket, the ledger id and both UUIDs.
 */
public final class Offloader {
    private Offloader() {}

    public static void main(String[] args) {
        try {
            copy(args[0], args[1], args[2], Long.parseLong(args[3]), UUID.fromString(args[4]), UUID.fromString(args[5]));
            System.exit(0);
        } catch (Throwable error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    private static void copy(String nars, String endpoint, String bucket, long ledger, UUID from, UUID to) throws Exception {
        Properties settings = new Properties();
        settings.put("managedLedgerOffloadDriver", "S3");
        settings.put("managedLedgerOffloadBucket", bucket);
        settings.put("managedLedgerOffloadServiceEndpoint", endpoint);
        // This is the smallest size, so that the copy has several blocks with padding.
        settings.put("managedLedgerOffloadMaxBlockSizeInBytes", String.valueOf(5 << 20));
        String unpacked = Files.createTempDirectory(Path.of("."), "nar").toString();
        LedgerOffloaderFactory<?> factory = OffloaderUtils.searchForOffloaders(nars, unpacked).getOffloaderFactory("S3");
        // The writer blocks its thread while it reads, so the reader needs another one.
        LedgerOffloader reader = create(factory, settings);
        Map<String, String> place = new HashMap<>(reader.getOffloadDriverMetadata());
        place.put("ManagedLedgerName", "public/default/persistent/t");
        ReadHandle source = reader.readOffloaded(ledger, from, place).get();
        create(factory, settings).offload(source, to, place).get();
        System.out.println("copied " + (source.getLastAddConfirmed() + 1) + " entries");
    }

    private static LedgerOffloader create(LedgerOffloaderFactory<?> factory, Properties settings) throws Exception {
        OrderedScheduler scheduler = OrderedScheduler.newSchedulerBuilder().numThreads(1).build();
        LedgerOffloaderStats stats = LedgerOffloaderStats.create(false, false, null, 0);
        return factory.create(OffloadPoliciesImpl.create(settings), Map.of(), scheduler, stats);
    }
}
