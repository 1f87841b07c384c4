package magnetar;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Comparator;
import java.util.stream.Stream;

/** The program that the system property {@code magnetar} names, as a standalone on free ports that it keeps when it starts again. */
public final class Standalone {
    private final Path data = Files.createTempDirectory("clients-own-java");
    private URI binary = URI.create("pulsar://127.0.0.1:0");
    private URI http = URI.create("http://127.0.0.1:0");
    private Process process;

    public Standalone() throws IOException {
        Runtime.getRuntime().addShutdownHook(new Thread(this::kill));
    }

    public void start() throws IOException {
        // Pulsar's tests make a cluster called `test`, which must not be there.
        process = new ProcessBuilder(System.getProperty("magnetar"), "standalone", "--cluster", "here",
                "--data-dir", data.toString(), "--broker-port", Integer.toString(binary.getPort()),
                "--http-port", Integer.toString(http.getPort()))
                .redirectError(ProcessBuilder.Redirect.INHERIT).start();
        String ready = new BufferedReader(new InputStreamReader(process.getInputStream())).readLine();
        if (ready == null) {
            throw new IOException("the standalone did not start");
        }
        for (String word : ready.split(" ")) {
            if (word.startsWith("broker=")) {
                binary = URI.create(word.substring("broker=".length()));
            } else if (word.startsWith("http=")) {
                http = URI.create(word.substring("http=".length()));
            }
        }
    }

    public URI binary() {
        return binary;
    }

    public URI http() {
        return http;
    }

    /** As an operator does. */
    public void stop() throws InterruptedException {
        process.destroy();
        process.waitFor();
    }

    private void kill() {
        if (process != null) {
            process.destroyForcibly();
        }
    }

    /** With its data. */
    public void close() throws IOException, InterruptedException {
        kill();
        process.waitFor();
        try (Stream<Path> files = Files.walk(data)) {
            for (Path file : files.sorted(Comparator.reverseOrder()).toList()) {
                Files.delete(file);
            }
        }
    }
}
