// Reads an ordered topic as a member of a consumer group, and prints each event. It uses only Kafka's client.
//
//     java -cp 'kafka/libs/*' OrderedConsumer.java localhost:9092 billing.events billing
//
// Start several with the same group to share the partitions. Each partition has its keys in the total order.

import static java.nio.charset.StandardCharsets.UTF_8;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.header.Header;
import org.apache.kafka.common.serialization.StringDeserializer;

public class OrderedConsumer {
    public static void main(String[] args) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", args[0],
            "group.id", args[2],
            "isolation.level", "read_committed", // Java's default would show repeats after a crash of the export
            "auto.offset.reset", "earliest",
            "enable.auto.commit", "false");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(args[1]));
            while (true) {
                var records = consumer.poll(Duration.ofSeconds(1));
                for (var record : records) {
                    if (header(record, "totalorder.lost") != null) {
                        System.err.println("Kafka has deleted events: " + header(record, "totalorder.lost"));
                        continue;
                    }
                    System.out.printf("%d\t%s\t%s\t%s\t%s%n", record.partition(), header(record, "totalorder.sequence"),
                        header(record, "totalorder.topic"), record.key(), record.value());
                }
                if (!records.isEmpty()) {
                    consumer.commitSync();
                }
            }
        }
    }

    static String header(ConsumerRecord<?, ?> record, String name) {
        Header found = record.headers().lastHeader(name);
        return found == null ? null : new String(found.value(), UTF_8);
    }
}
