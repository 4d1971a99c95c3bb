import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.time.Instant;
import java.util.Properties;
import java.util.Random;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;

/**
 * The process behind bench/harness/java_producer.py. Janino compiles it, so it uses neither generics nor lambdas.
 *
 * The arguments are the value size and producer settings as KEY=VALUE. Each input line is "TOPIC,TOPIC PARTITIONS RATE EVENTS KEYS".
 * Once these events are acknowledged, it prints the seconds that sending took and the median seconds to an acknowledgement.
 */
public class BenchProducer implements Callback {
    private static final int HEAD_BYTES = 16;
    private static final byte[] TEXT = text();
    private static long number = 0, keys;
    private static double sent = 0;

    /** The number of acknowledgements by their latency in milliseconds. */
    private final long[] acknowledged = new long[120000];

    public static void main(String[] arguments) throws Exception {
        Properties settings = new Properties();
        settings.put("key.serializer", "org.apache.kafka.common.serialization.StringSerializer");
        settings.put("value.serializer", "org.apache.kafka.common.serialization.ByteArraySerializer");
        for (int at = 1; at < arguments.length; at++) {
            String[] pair = arguments[at].split("=", 2);
            settings.put(pair[0], pair[1]);
        }
        KafkaProducer producer = new KafkaProducer(settings);
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, "UTF-8"));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            String[] words = line.split(" ");
            keys = Long.parseLong(words[4]);
            new BenchProducer().publish(producer, Integer.parseInt(arguments[0]), words[0].split(","),
                Integer.parseInt(words[1]), Double.parseDouble(words[2]), Long.parseLong(words[3]));
        }
    }

    private void publish(KafkaProducer producer, int size, String[] topics, int partitions, double rate, long events)
            throws Exception {
        for (String topic : topics) {
            producer.partitionsFor(topic);
        }
        long started = System.nanoTime();
        for (long at = 0; at < events; at++, number++) {
            while (System.nanoTime() - started < at * 1e9 / rate) {
                Thread.sleep(1L);
            }
            Integer partition = Integer.valueOf((int) (number / topics.length % partitions));
            String topic = topics[(int) (number % topics.length)];
            producer.send(new ProducerRecord(topic, partition, "key-" + number % keys, value(size)), this);
        }
        double seconds = (System.nanoTime() - started) / 1e9;
        producer.flush();
        int median = 0;
        for (long seen = acknowledged[0]; 2 * seen < events; seen += acknowledged[median]) {
            median++;
        }
        System.out.println(seconds + " " + median / 1e3);
    }

    public void onCompletion(RecordMetadata record, Exception error) {
        if (error != null) {
            System.err.println(error);
            Runtime.getRuntime().halt(1);
        }
        long latency = Math.max(0L, System.currentTimeMillis() - record.timestamp());
        acknowledged[(int) Math.min(latency, acknowledged.length - 1L)]++;
    }

    /** A value has its send time, which is unique, then its number, and then text. */
    private static byte[] value(int size) {
        Instant now = Instant.now();
        sent = Math.max(Math.nextUp(sent), now.getEpochSecond() + now.getNano() / 1e9);
        ByteBuffer value = ByteBuffer.allocate(size).order(ByteOrder.LITTLE_ENDIAN).putDouble(sent).putLong(number);
        return value.put(TEXT, (int) (number * size % (TEXT.length - size)), size - HEAD_BYTES).array();
    }

    /** Returns repeated field names with random contents, which compress like JSON. */
    private static byte[] text() {
        String[] names = {"customer_id", "order_number", "payment_method", "delivery_address", "product_code"};
        Random random = new Random(1L);
        StringBuilder text = new StringBuilder();
        for (int at = 0; at < 40000; at++) {
            text.append("\"" + names[at % names.length] + "\":\"" + Integer.toHexString(random.nextInt()) + "\",");
        }
        return text.toString().getBytes();
    }
}
