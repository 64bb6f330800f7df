// Prints what the official client for Go observes: compare PREFIX FIRST SECOND.
//
// Producers use the first address, and consumers the second. Each scenario has the topic and the group PREFIX-NAME.
package main

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

type scene struct {
	scenario, name string
	producer       rocketmq.Producer
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func (s scene) saw(what string, value ...any) {
	fmt.Printf("= %s: %s: %v\n", s.scenario, what, value)
}

func (s scene) send(bodies ...string) primitive.SendStatus {
	var messages []*primitive.Message
	for _, body := range bodies {
		messages = append(messages, primitive.NewMessage(s.name, []byte(body)).WithTag("tag").WithKeys([]string{"key"}).WithShardingKey("one"))
	}
	return must(s.producer.SendSync(context.Background(), messages...)).Status
}

// consume returns the first deliveries to a push consumer, whose listener has this result for the body "poison".
func (s scene) consume(count int, failure consumer.ConsumeResult, more ...consumer.Option) []string {
	options := []consumer.Option{
		consumer.WithGroupName(s.name), consumer.WithInstance("consumer-" + s.name),
		consumer.WithNsResolver(primitive.NewPassthroughResolver(os.Args[3:4])),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
	}
	made, deliveries := must(rocketmq.NewPushConsumer(append(options, more...)...)), make(chan string, 1000)
	listen := func(ctx context.Context, came ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		one := came[0]
		deliveries <- fmt.Sprintf("%s/%s/%s/%d", one.Body, one.GetTags(), one.GetKeys(), one.ReconsumeTimes)
		if concurrent, ok := primitive.GetConcurrentlyCtx(ctx); ok {
			concurrent.DelayLevelWhenNextConsume = 1
		}
		if string(one.Body) == "poison" {
			return failure, nil
		}
		return consumer.ConsumeSuccess, nil
	}
	must(0, made.Subscribe(s.name, consumer.MessageSelector{}, listen))
	must(0, made.Start())
	var seen []string
	for end := time.After(90 * time.Second); len(seen) < count; {
		select {
		case one := <-deliveries:
			seen = append(seen, one)
		case <-end:
			return seen
		}
	}
	return seen
}

var scenarios = map[string]func(scene){
	"batch": func(s scene) {
		s.saw("sent", s.send("a"), s.send("b", "c"))
		seen := s.consume(3, consumer.ConsumeSuccess)
		slices.Sort(seen)
		s.saw("consumed", seen)
	},
	"attempts": func(s scene) {
		s.send("poison")
		s.saw("deliveries", s.consume(3, consumer.ConsumeRetryLater, consumer.WithMaxReconsumeTimes(2)))
	},
	"orderly": func(s scene) {
		for _, body := range []string{"a", "b", "c"} {
			s.send(body)
		}
		s.saw("deliveries", s.consume(3, consumer.ConsumeSuccess, consumer.WithConsumerOrder(true)))
	},
}

func main() {
	rlog.SetLogLevel("fatal")
	var running sync.WaitGroup
	for scenario, run := range scenarios {
		running.Add(1)
		go func() {
			s := scene{scenario: scenario, name: os.Args[1] + "-" + scenario}
			defer running.Done()
			defer func() {
				if failure := recover(); failure != nil {
					s.saw("failed", failure)
				}
			}()
			s.producer = must(rocketmq.NewProducer(
				producer.WithGroupName(s.name), producer.WithInstanceName("producer-"+s.name),
				producer.WithNsResolver(primitive.NewPassthroughResolver(os.Args[2:3])),
				producer.WithQueueSelector(producer.NewHashQueueSelector()), producer.WithSendMsgTimeout(30*time.Second)))
			must(0, s.producer.Start())
			run(s)
		}()
	}
	running.Wait()
}
