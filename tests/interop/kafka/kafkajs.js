// Drives kafkajs against the broker named as the first argument. It fails by an exception.
const assert = require("node:assert/strict");
const { CompressionTypes, Kafka, logLevel } = require("kafkajs");

async function main() {
  const kafka = new Kafka({ brokers: [process.argv[2]], logLevel: logLevel.NOTHING });
  const [admin, producer, consumer] = [kafka.admin(), kafka.producer(), kafka.consumer({ groupId: "js" })];
  const topic = "js";
  await Promise.all([admin.connect(), producer.connect(), consumer.connect()]);
  await admin.createTopics({ topics: [{ topic, numPartitions: 1 }] });
  await admin.createPartitions({ topicPartitions: [{ topic, count: 2 }] });
  const messages = [{ key: "k", value: "v", headers: { h: ["1", "2"] }, partition: 1 }, { key: "k", value: null, partition: 1 }];
  await producer.send({ topic, messages, compression: CompressionTypes.GZIP });

  await consumer.subscribe({ topic, fromBeginning: true });
  const batch = await new Promise((resolve) => consumer.run({ autoCommit: false, eachBatch: async ({ batch }) => resolve(batch) }));
  assert.deepEqual(batch.messages.map(({ value }) => value && String(value)), ["v", null]);
  assert.deepEqual(batch.messages[0].headers.h.map(String), ["1", "2"]);
  await consumer.commitOffsets([{ topic, partition: 1, offset: "1" }]);

  const ofSecond = (partitions) => partitions.find(({ partition }) => partition === 1).offset;
  assert.equal(ofSecond(await admin.fetchTopicOffsets(topic)), "2");
  assert.equal(ofSecond((await admin.fetchOffsets({ groupId: "js", topics: [topic] }))[0].partitions), "1");
  await Promise.all([admin.disconnect(), producer.disconnect(), consumer.disconnect()]);
}

main();
