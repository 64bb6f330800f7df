// Prints what rhea observes: node amqp_client.js PREFIX FIRST SECOND.
//
// Senders use the first address, and receivers the second. Each scenario has the queue PREFIX-NAME.
const { on, once } = require('node:events');
const rhea = require('rhea');

const [prefix, first, second] = process.argv.slice(2);
const patience = () => ({ signal: AbortSignal.timeout(60_000) });
const queue = (address, more) => ({ address, capabilities: ['queue'], ...more });

function connect(address) {
  const [host, port] = address.split(':');
  return rhea.create_container().connect({ host, port, reconnect: false });
}

// Returns the outcome of each message.
async function send(target, messages, connection = connect(first)) {
  const sender = connection.open_sender({ target });
  await once(sender, 'sendable', patience());
  const outcomes = [];
  for (const outcome of ['accepted', 'rejected', 'released']) {
    sender.on(outcome, () => outcomes.push(outcome));
  }
  for (const message of messages) {
    sender.send(message);
    await once(sender, 'settled', patience());
  }
  return outcomes;
}

async function receiver(source, options, connection = connect(second)) {
  const link = connection.open_receiver({ source, ...options });
  const arrivals = on(link, 'message', patience());
  link.next = async () => (await arrivals.next()).value[0];
  link.take = async count => {
    const taken = [];
    while (taken.length < count) {
      taken.push((await link.next()).message.body);
    }
    return taken;
  };
  await once(link, 'receiver_open', patience());
  return link;
}

const numbered = count => Array.from({ length: count }, (_, body) => ({ body, application_properties: { amount: body } }));

const scenarios = {
  async fifo(name, saw) {
    saw('outcomes', [...new Set(await send(queue(name), numbered(20)))]);
    saw('received', await (await receiver(queue(name))).take(20));
  },

  async message(name, saw) {
    const sent = {
      message_id: 7, to: 'elsewhere', subject: 'paid', correlation_id: 'c', creation_time: new Date(1_700_000_000_123),
      application_properties: { text: 'é', yes: true, half: 0.5, negative: -1, at: new Date(5), bytes: Buffer.from([255]) },
      body: { list: [1, 'a', null], map: { a: 1.5 } },
      footer: { 'x-checksum': 'abc' },
    };
    await send(queue(name), [sent, { body: rhea.message.data_sections([Buffer.from('a'), Buffer.from('b')]) }]);
    const link = await receiver(queue(name));
    const { message } = await link.next();
    Object.keys(sent).forEach(field => saw(field, message[field]));
    saw('two data sections', (await link.next()).message.body.content);
  },

  async selector(name, saw) {
    await send(queue(name), numbered(5));
    const link = await receiver(queue(name, { filter: rhea.filter.selector('amount > 2') }));
    saw('confirmed', Object.values(link.source.filter).map(filter => filter.value));
    saw('selected', await link.take(2));
    saw('left for others', await (await receiver(queue(name))).take(3));
  },

  async outcomes(name, saw) {
    await send(queue(name), numbered(1));
    const link = await receiver(queue(name), { autoaccept: false });
    const counts = [];
    for (const settle of [it => it.release(), it => it.modified({ delivery_failed: true }), it => it.reject()]) {
      const { message, delivery } = await link.next();
      counts.push(message.delivery_count ?? 0);
      settle(delivery);
    }
    saw('delivery count at first, released and failed', counts);
    await send(queue(name), [{ body: 'next' }]);
    saw('after it was rejected', await link.take(1));
  },

  async drain(name, saw) {
    await send(queue(name), numbered(3));
    const link = await receiver(queue(name), { credit_window: 0 });
    link.add_credit(3);
    await link.take(3);
    link.add_credit(5);
    link.drain_credit();
    await once(link, 'receiver_drained', patience());
    saw('credit of an empty queue afterwards', link.credit);
  },

  async 'request-reply'(name, saw) {
    const client = connect(first);
    const replies = await receiver({ dynamic: true }, {}, client);
    await send(queue(name), [{ body: 'ping', reply_to: replies.source.address, correlation_id: 1 }], client);
    const { message, connection } = await (await receiver(queue(name))).next();
    await send({ address: message.reply_to }, [{ body: 'pong', correlation_id: message.correlation_id }], connection);
    const reply = (await replies.next()).message;
    saw('reply', [reply.body, reply.correlation_id]);
  },
};

Promise.all(Object.entries(scenarios).map(([name, scenario]) => {
  const saw = (what, value) => console.log(`= ${name}: ${what}: ${JSON.stringify(value)}`);
  return scenario(`${prefix}-${name}`, saw).catch(error => saw('failed', error.message));
})).then(() => process.exit(0));
