// Runs scenarios with the official client for Node.js: node interop.js ENDPOINT [SCENARIO...].
//
// They run at the same time. Each has a topic and a group with its name, which the Rust half in
// tests/tests/interop/main.rs creates.
const { ConsumeResult, FilterExpression, Producer, PushConsumer, SimpleConsumer } = require('rocketmq-client-nodejs');
// The client does not export what its own interface takes.
const { FilterType, TransactionResolution } = require('rocketmq-client-nodejs/proto/apache/rocketmq/v2/definition_pb');
const assert = require('node:assert/strict');

const PATIENCE_MS = 60_000;
const endpoints = process.argv[2];
const silent = { debug() {}, info() {}, log() {}, warn() {}, error() {} };
const shared = { endpoints, namespace: '', logger: silent, requestTimeout: 10_000 };

async function eventually(what, condition) {
  for (const end = Date.now() + PATIENCE_MS; !condition();) {
    assert(Date.now() < end, `not within ${PATIENCE_MS} ms: ${what}`);
    await new Promise(wait => setTimeout(wait, 10));
  }
}

async function producer(topic, more = {}) {
  const started = new Producer({ ...shared, topic, ...more });
  await started.startup();
  return started;
}

/** Keeps what comes. Messages with the body `again` are taken at the second attempt, and `poison` never. */
async function pushed(topic, expression) {
  const received = [];
  const consume = async message => {
    received.push(message);
    const body = message.body.toString();
    const refused = body === 'again' && message.deliveryAttempt === 1 || body === 'poison';
    return refused ? ConsumeResult.FAILURE : ConsumeResult.SUCCESS;
  };
  const subscriptions = new Map([[topic, expression]]);
  const consumer = new PushConsumer({ ...shared, consumerGroup: topic, subscriptions, messageListener: { consume } });
  await consumer.startup();
  return { consumer, received };
}

const scenarios = {
  async push() {
    const { consumer, received } = await pushed('push', 'paid');
    const sending = await producer('push');
    const properties = new Map([['region', 'eu']]);
    const sent = await sending.send({ topic: 'push', tag: 'paid', keys: ['k'], properties, body: Buffer.from('first') });
    await sending.send({ topic: 'push', tag: 'open', body: Buffer.from('not wanted') });
    await sending.send({ topic: 'push', tag: 'paid', body: Buffer.from('again') });
    await eventually('three deliveries', () => received.length === 3);
    const first = received.find(message => message.body.toString() === 'first');
    assert.deepEqual([first.messageId, first.tag, first.keys], [sent.messageId, 'paid', ['k']]);
    assert.equal(first.properties.get('region'), 'eu');
    return [consumer, sending];
  },

  async simple() {
    const sending = await producer('simple');
    await sending.send({ topic: 'simple', properties: new Map([['amount', '50']]), body: Buffer.from('not wanted') });
    await sending.send({ topic: 'simple', properties: new Map([['amount', '150']]), body: Buffer.from('wanted') });
    const subscriptions = new Map([['simple', new FilterExpression('amount > 100', FilterType.SQL)]]);
    const consumer = new SimpleConsumer({ ...shared, consumerGroup: 'simple', subscriptions, awaitDuration: 5_000 });
    await consumer.startup();
    let received = [];
    while (received.length === 0) {
      received = await consumer.receive(8, 15_000);
    }
    assert.deepEqual(received.map(message => message.body.toString()), ['wanted']);
    await consumer.changeInvisibleDuration(received[0], 20_000);
    await consumer.ack(received[0]);
    return [consumer, sending];
  },

  async 'simple-tag'() {
    const sending = await producer('simple-tag');
    for (const tag of ['open', 'paid']) {
      await sending.send({ topic: 'simple-tag', tag, body: Buffer.from(tag) });
    }
    const subscriptions = new Map([['simple-tag', 'paid']]);
    const consumer = new SimpleConsumer({ ...shared, consumerGroup: 'simple-tag', subscriptions, awaitDuration: 5_000 });
    await consumer.startup();
    let received = [];
    while (received.length === 0) {
      received = await consumer.receive(8, 15_000);
    }
    assert.deepEqual(received.map(message => message.body.toString()), ['paid']);
    await consumer.ack(received[0]);
    return [consumer, sending];
  },

  /** Messages of a group come one after the other. */
  async fifo() {
    const sending = await producer('fifo');
    const bodies = [...Array(10).keys()].map(String);
    for (const body of bodies) {
      await sending.send({ topic: 'fifo', messageGroup: 'group', body: Buffer.from(body) });
    }
    const { consumer, received } = await pushed('fifo', '*');
    await eventually('ten messages', () => received.length >= 10);
    assert.deepEqual(received.map(message => message.body.toString()), bodies);
    return [consumer, sending];
  },

  /** The group allows two attempts. The Rust half looks for the dead letter. */
  async 'dead-letter'() {
    const { consumer, received } = await pushed('dead-letter', '*');
    const sending = await producer('dead-letter');
    await sending.send({ topic: 'dead-letter', body: Buffer.from('poison') });
    await eventually('two attempts', () => received.length === 2);
    assert.deepEqual(received.map(message => message.deliveryAttempt), [1, 2]);
    return [consumer, sending];
  },

  async delayed() {
    const { consumer, received } = await pushed('delayed', '*');
    const sending = await producer('delayed');
    const due = Date.now() + 2_000;
    await sending.send({ topic: 'delayed', deliveryTimestamp: new Date(due), body: Buffer.from('late') });
    const later = { topic: 'delayed', deliveryTimestamp: new Date(due + 600_000), body: Buffer.from('recalled') };
    const recalled = await sending.send(later);
    await sending.recallMessage('delayed', recalled.recallHandle);
    await eventually('the message that is due', () => received.length > 0);
    assert(Date.now() >= due, 'it came too early');
    return [consumer, sending];
  },

  /** One is committed, and the other one is found by the broker. */
  async transaction() {
    const { consumer, received } = await pushed('transaction', '*');
    const checker = { check: async () => TransactionResolution.COMMIT };
    const sending = await producer('transaction', { checker });
    for (const body of ['committed', 'found']) {
      const begun = sending.beginTransaction();
      await sending.send({ topic: 'transaction', body: Buffer.from(body) }, begun);
      if (body === 'committed') {
        await begun.commit();
      }
    }
    await eventually('both messages', () => received.length === 2);
    return [consumer, sending];
  },
};

/** The broker is killed and started again when half of the messages are sent. */
async function restart() {
  const { consumer, received } = await pushed('restart', '*');
  const sending = await producer('restart');
  const bodies = new Set();
  for (let number = 0; number < 200; number++) {
    const body = String(number).padStart(3, '0');
    for (const end = Date.now() + PATIENCE_MS; !bodies.has(body);) {
      try {
        await sending.send({ topic: 'restart', body: Buffer.from(body) });
        bodies.add(body);
      } catch (error) {
        // The broker is away.
        assert(Date.now() < end, `not sent within ${PATIENCE_MS} ms: ${error}`);
      }
    }
    if (number === 100) {
      console.log('half');
    }
  }
  const distinct = () => new Set(received.map(message => message.body.toString())).size;
  await eventually('all are received', () => distinct() === bodies.size);
  return [consumer, sending];
}

async function run([name, scenario]) {
  const begun = Date.now();
  try {
    for (const client of await scenario()) {
      await client.shutdown();
    }
    console.log(`ok ${name} (${Date.now() - begun} ms)`);
    return true;
  } catch (error) {
    console.log(`FAILED ${name}: ${error.stack}`);
    return false;
  }
}

const named = process.argv.slice(3).map(name => [name, { ...scenarios, restart }[name]]);
Promise.all((named.length > 0 ? named : Object.entries(scenarios)).map(run)).then(passed => process.exit(passed.every(Boolean) ? 0 : 1));
