// Fabric8.java POD PORT: uses the streams of a web server's Pod, and then prints each ConfigMap that is added.

import io.fabric8.kubernetes.api.model.ConfigMap;
import io.fabric8.kubernetes.client.KubernetesClientBuilder;
import io.fabric8.kubernetes.client.dsl.PodResource;
import io.fabric8.kubernetes.client.informers.ResourceEventHandler;
import java.io.BufferedReader;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.Random;

class Fabric8 {
    public static void main(String[] args) {
        try {
            run(args);
        } catch (Throwable failure) {
            // The source launcher loses an exception that was created on another thread.
            failure.printStackTrace();
            System.exit(1);
        }
    }

    static void run(String[] args) throws Exception {
        // On a busy machine, the JVM needs more than the default 10 s for its first request.
        System.setProperty("kubernetes.connection.timeout", "120000");
        System.setProperty("kubernetes.request.timeout", "120000");
        System.out.println("compiled");
        var client = new KubernetesClientBuilder().build();
        client.configMaps().inform(new ResourceEventHandler<ConfigMap>() {
            public void onAdd(ConfigMap added) {
                System.out.println("added " + added.getMetadata().getName());
            }

            public void onUpdate(ConfigMap before, ConfigMap after) {}

            public void onDelete(ConfigMap deleted, boolean stateUnknown) {}
        });
        System.out.println("connected");

        var pod = client.pods().withName(args[0]);
        for (int size : new int[] {1, 2_000, 100_000, 5_000_000}) {
            upload(pod, size);
        }
        System.out.println("uploads work");
        try (var failing = pod.writingError(System.err).exec("sh", "-c", "exit 7")) {
            require(failing.exitCode().get() == 7, "the exit code");
        }
        try (var log = pod.watchLog()) {
            var line = new BufferedReader(new InputStreamReader(log.getOutput())).readLine();
            require(line.contains("serving as " + args[0]), "the log: " + line);
        }
        try (var forward = pod.portForward(Integer.parseInt(args[1]), InetAddress.getByName("127.0.0.1"), 0);
                var page = URI.create("http://127.0.0.1:" + forward.getLocalPort()).toURL().openStream()) {
            require(new String(page.readAllBytes()).contains("pod " + args[0]), "the forwarded page");
        }
        System.out.println("streams work");
        Thread.currentThread().join();
    }

    static void upload(PodResource pod, int size) throws Exception {
        var content = new byte[size];
        new Random(size).nextBytes(content);
        var remote = "/tmp/upload-" + size;
        require(pod.file(remote).upload(Files.write(Path.of("upload"), content)), "the upload of " + remote);
        var read = new ByteArrayOutputStream();
        try (var cat = pod.writingOutput(read).exec("cat", remote)) {
            require(cat.exitCode().get() == 0 && Arrays.equals(read.toByteArray(), content), "the content of " + remote);
        }
    }

    static void require(boolean holds, String what) {
        if (!holds) {
            throw new AssertionError(what + " is wrong");
        }
    }
}
