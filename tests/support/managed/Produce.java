import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Properties;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Writes one record to a topic with each properties file, and prints "ok" or the error for each. */
public class Produce {
    public static void main(String[] arguments) throws Exception {
        for (int at = 1; at < arguments.length; at++) {
            Properties settings = new Properties();
            settings.load(Files.newBufferedReader(Path.of(arguments[at])));
            try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
                producer.send(new ProducerRecord<>(arguments[0], "value")).get();
                System.out.println("ok");
            } catch (Exception error) {
                System.out.println(String.valueOf(error.getCause()).replace('\n', ' '));
            }
        }
    }
}
