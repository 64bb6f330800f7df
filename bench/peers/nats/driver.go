// The calls of NATS's Go client. A topic is a stream on disk with one subject.

package main

import (
	"context"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

type driver struct {
	js       jetstream.JetStream
	durable  bool
	replicas int
	batches  atomic.Int64
}

func (d *driver) connect(address string) {
	connection := must(nats.Connect(address, nats.NoReconnect()))
	d.js = must(jetstream.New(connection, jetstream.WithDefaultTimeout(timeout)))
}

// create connects to the leader of a replicated stream, as the other clients do. Its name is its port.
func (d *driver) create(topic string) {
	config := jetstream.StreamConfig{
		Name: topic, Storage: jetstream.FileStorage, AllowAtomicPublish: d.durable, Replicas: d.replicas,
	}
	// A new cluster fails or ignores requests until it has elected a leader.
	for begun := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		attempt, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		stream, err := d.js.CreateStream(attempt, config)
		cancel()
		if err != nil && time.Since(begun) < timeout {
			continue
		}
		check(err)
		if d.replicas > 1 {
			d.js.Conn().Close()
			port := must(strconv.Atoi(stream.CachedInfo().Cluster.Leader))
			d.connect("127.0.0.1:" + strconv.Itoa(port))
		}
		return
	}
}

func (d *driver) stored(topic string) int64 {
	return int64(must(d.js.Stream(context.Background(), topic)).CachedInfo().State.Msgs)
}

// publish returns when a batch is acknowledged. Only its last message asks for that, since a stream
// stores in order. A durable batch is atomic: otherwise the server would sync each message.
func (d *driver) publish(topic string, body []byte, batch int64) {
	id := ""
	if d.durable && batch > 1 {
		id = strconv.FormatInt(d.batches.Add(1), 10)
	}
	for number := int64(1); number <= batch; number++ {
		message := nats.Msg{Subject: topic, Data: body}
		if id != "" {
			sequence := strconv.FormatInt(number, 10)
			message.Header = nats.Header{"Nats-Batch-Id": {id}, "Nats-Batch-Sequence": {sequence}}
			if number == batch {
				message.Header.Set("Nats-Batch-Commit", "1")
			}
		}
		if number < batch {
			check(d.js.Conn().PublishMsg(&message))
		} else {
			must(d.js.PublishMsg(context.Background(), &message))
		}
	}
}

// consume passes on each body, one at a time, from the start of the stream until stop is called.
// Like the other consumers, it does not acknowledge single messages.
func (d *driver) consume(topic string, received func([]byte)) (stop func()) {
	config := jetstream.ConsumerConfig{AckPolicy: jetstream.AckNonePolicy, MemoryStorage: true}
	consumer := must(d.js.CreateConsumer(context.Background(), topic, config))
	handler := func(message jetstream.Msg) { received(message.Data()) }
	consuming := must(consumer.Consume(handler, jetstream.PullMaxMessages(4096)))
	closed := consuming.Closed()
	return func() {
		consuming.Stop()
		await(closed)
	}
}
