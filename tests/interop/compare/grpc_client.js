// Prints what the official client for Node.js observes: node grpc_client.js PREFIX FIRST SECOND.
//
// Producers use the first endpoint, and consumers the second. Each scenario has the topic and the group PREFIX-NAME.
const { Producer, SimpleConsumer } = require('rocketmq-client-nodejs');

const [prefix, first, second] = process.argv.slice(2);
const logger = { debug() {}, info() {}, log() {}, warn() {}, error() {} };
const shared = { namespace: '', logger, requestTimeout: 20_000 };
const INVISIBLE_MS = 120_000;

async function send(topic, keys) {
  const producer = new Producer({ ...shared, endpoints: first, topic });
  await producer.startup();
  const properties = new Map(keys.map(key => [key, 'v']));
  return producer.send({ topic, tag: 'tag', keys: ['key'], properties, body: Buffer.from('body') });
}

async function consumer(name) {
  const subscriptions = new Map([[name, '*']]);
  const started = new SimpleConsumer({ ...shared, endpoints: second, consumerGroup: name, subscriptions, awaitDuration: 6_000 });
  await started.startup();
  return started;
}

async function receive(receiver) {
  for (let round = 0; round < 15; round++) {
    const [message] = await receiver.receive(8, INVISIBLE_MS);
    if (message) {
      return message;
    }
  }
  throw new Error('no message came');
}

const scenarios = {
  async fields(name, saw) {
    const sent = await send(name, ['region']);
    const got = await receive(await consumer(name));
    saw('read', [got.body, got.tag, got.keys, got.properties.get('region'), got.deliveryAttempt]);
    saw('same id', got.messageId === sent.messageId);
  },

  async counts(name, saw) {
    await send(name, Array.from({ length: 128 }, (_, number) => `p${number}`));
    saw('read', (await receive(await consumer(name))).properties.get('p127'));
  },

  async idle(name, saw) {
    const receiver = await consumer(name);
    const begun = Date.now();
    saw('received', (await receiver.receive(1, INVISIBLE_MS)).length);
    saw('it waited for its await duration only', Date.now() - begun < 20_000);
  },

  async receipts(name, saw) {
    await send(name, []);
    const receiver = await consumer(name);
    await receiver.changeInvisibleDuration(await receive(receiver), 1_000);
    const again = await receive(receiver);
    await receiver.ack(again);
    saw('attempt', again.deliveryAttempt);
  },
};

Promise.all(Object.entries(scenarios).map(([name, scenario]) => {
  const saw = (what, value) => console.log(`= ${name}: ${what}: ${value}`);
  return scenario(`${prefix}-${name}`, saw).catch(error => saw('failed', error.message));
})).then(() => process.exit(0));
