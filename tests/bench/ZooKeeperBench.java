// The requests of bench.lua for ZooKeeper: OP CONNECTIONS SECONDS NODE... Prints what stores.sh expects. A read follows a `sync`,
// which is as near as ZooKeeper comes to a linearizable one. BENCH_LOAD=1 creates each key.
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.zookeeper.*;

public class ZooKeeperBench {
    static final int KEYS = 20000;
    static final boolean IS_LOAD = System.getenv("BENCH_LOAD") != null;
    static final AtomicInteger created = new AtomicInteger(), wrong = new AtomicInteger();
    static final Queue<Long> nanos = new ConcurrentLinkedQueue<>();

    static void ask(ZooKeeper session, String op, int n) throws Exception {
        String key = String.format("/bench%09d", n);
        byte[] value = String.format("%08d", n * 7919 % 99999989).repeat(8 + n * 31 % 121).getBytes();
        long began = System.nanoTime();
        if (IS_LOAD) {
            session.create(key, value, ZooDefs.Ids.OPEN_ACL_UNSAFE, CreateMode.PERSISTENT);
        } else if (op.equals("set")) {
            session.setData(key, value, -1);
        } else {
            session.sync(key, (code, path, context) -> {}, null);
            if (!Arrays.equals(session.getData(key, false, null), value)) wrong.incrementAndGet();
        }
        nanos.add(System.nanoTime() - began);
    }

    public static void main(String[] args) throws Exception {
        int connections = Integer.parseInt(args[1]), seconds = Integer.parseInt(args[2]);
        List<ZooKeeper> sessions = new ArrayList<>();
        for (int n = 0; n < connections; n++) sessions.add(new ZooKeeper(args[3 + n % 3], 30000, event -> {}));
        for (ZooKeeper session : sessions) session.exists("/", false);
        long until = System.nanoTime() + seconds * 1_000_000_000L;
        List<Callable<Void>> clients = new ArrayList<>();
        for (ZooKeeper session : sessions) clients.add(() -> {
            if (IS_LOAD) for (int n; (n = created.getAndIncrement()) < KEYS; ) ask(session, args[0], n);
            else while (System.nanoTime() < until) ask(session, args[0], ThreadLocalRandom.current().nextInt(KEYS));
            return null;
        });
        ExecutorService threads = Executors.newCachedThreadPool();
        for (Future<Void> client : threads.invokeAll(clients)) client.get();
        threads.shutdown();
        double[] ms = nanos.stream().mapToDouble(time -> time / 1e6).sorted().toArray();
        int count = ms.length;
        System.out.printf(Locale.ROOT, "%d %d %.3f %.3f %.3f %d%n", count, count / seconds, ms[count / 2], ms[(int) (count * .99)],
            ms[(int) (count * .999)], wrong.get());
    }
}
