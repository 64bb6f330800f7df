package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

// ordered sends messages of several customers, and each customer's come in order.
func ordered() error {
	sending, err := newProducer("ordered", producer.WithQueueSelector(producer.NewHashQueueSelector()))
	if err != nil {
		return err
	}
	for i := range 40 {
		one := message("ordered", fmt.Sprintf("%02d", i)).WithShardingKey(fmt.Sprint("customer ", i%4))
		if _, err := sending.SendSync(context.Background(), one); err != nil {
			return err
		}
	}
	var got received
	consuming, err := push("ordered", everything, into(&got), consumer.WithConsumerOrder(true))
	if err != nil {
		return err
	}
	if err := eventually("40 messages", func() bool { return len(got.bodies()) == 40 }); err != nil {
		return err
	}
	last := map[string]string{}
	for _, one := range got.all() {
		customer, body := one.GetShardingKey(), string(one.Body)
		if body < last[customer] {
			return fmt.Errorf("%s of %s came after %s", body, customer, last[customer])
		}
		last[customer] = body
	}
	return stop(consuming, sending)
}

// filter has one consumer with tags, and one with SQL.
func filter() error {
	sending, err := newProducer("filter")
	if err != nil {
		return err
	}
	for amount, tag := range []string{"open", "paid", "late", "paid"} {
		one := message("filter", fmt.Sprint(tag, " ", amount)).WithTag(tag)
		one.WithProperty("amount", fmt.Sprint(amount))
		if _, err := sending.SendSync(context.Background(), one); err != nil {
			return err
		}
	}
	var tagged, selected received
	tags := consumer.MessageSelector{Type: consumer.TAG, Expression: "paid || late"}
	byTag, err := push("filter", tags, into(&tagged))
	if err != nil {
		return err
	}
	sql := consumer.MessageSelector{Type: consumer.SQL92, Expression: "amount > 0 AND TAGS <> 'late'"}
	bySql, err := push("filter", sql, into(&selected), consumer.WithGroupName("filter-sql"), consumer.WithInstance("sql"))
	if err != nil {
		return err
	}
	return errors.Join(tagged.expect("late 2", "paid 1", "paid 3"), selected.expect("paid 1", "paid 3"),
		stop(byTag, bySql, sending))
}

// function lets the broker read bodies, also those that the client compresses.
func function() error {
	sending, err := newProducer("function")
	if err != nil {
		return err
	}
	small, large := strings.Repeat("x", 99), strings.Repeat("y", 20479)
	for _, body := range []string{small + "b", large + "b", small + "a", large + "a"} {
		if _, err := sending.SendSync(context.Background(), message("function", body)); err != nil {
			return err
		}
	}
	var selected received
	call := consumer.MessageSelector{Type: consumer.SQL92, Expression: "ends_in('a')"}
	reading, err := push("function", call, into(&selected))
	if err != nil {
		return err
	}
	return errors.Join(selected.expect(small+"a", large+"a"), stop(reading, sending))
}

// soon asks for the next attempt after a second.
func soon(ctx context.Context) consumer.ConsumeResult {
	if attempt, ok := primitive.GetConcurrentlyCtx(ctx); ok {
		attempt.DelayLevelWhenNextConsume = 1
	}
	return consumer.ConsumeRetryLater
}

func retry() error {
	sending, err := newProducer("retry")
	if err != nil {
		return err
	}
	if _, err := sending.SendSync(context.Background(), message("retry", "again")); err != nil {
		return err
	}
	var got received
	consuming, err := push("retry", everything, func(ctx context.Context, came ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		if got.add(came...) == 1 {
			return soon(ctx), nil
		}
		return consumer.ConsumeSuccess, nil
	})
	if err != nil {
		return err
	}
	if err := eventually("the second attempt", func() bool { return len(got.all()) == 2 }); err != nil {
		return err
	}
	if second := got.all()[1]; second.ReconsumeTimes != 1 || second.Topic != "retry" {
		return fmt.Errorf("the second attempt is %v", second)
	}
	return stop(consuming, sending)
}

func deadLetter() error {
	sending, err := newProducer("dead-letter")
	if err != nil {
		return err
	}
	if _, err := sending.SendSync(context.Background(), message("dead-letter", "poison")); err != nil {
		return err
	}
	refuse := func(ctx context.Context, _ ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		return soon(ctx), nil
	}
	consuming, err := push("dead-letter", everything, refuse, consumer.WithMaxReconsumeTimes(1))
	if err != nil {
		return err
	}
	// It looks for topics every 30 s, and this one begins to exist with the first dead letter.
	var got received
	err = eventually("the dead letter", func() bool {
		burying, err := newPull("%DLQ%dead-letter", "grave")
		if err != nil {
			return false
		}
		came, err := burying.Poll(context.Background(), time.Second)
		if err == nil {
			got.add(came.GetMsgList()...)
		}
		return stop(burying) == nil && len(got.all()) > 0
	})
	return errors.Join(err, got.expect("poison"), stop(consuming, sending))
}

func newPull(topic, group string) (rocketmq.PullConsumer, error) {
	made, err := rocketmq.NewPullConsumer(consumer.WithGroupName(group), consumer.WithNsResolver(names()),
		consumer.WithInstance("pull-"+group), consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset))
	if err != nil {
		return nil, err
	}
	if err := made.Subscribe(topic, everything); err != nil {
		return nil, err
	}
	return made, made.Start()
}

func pull() error {
	sending, err := newProducer("pull")
	if err != nil {
		return err
	}
	for _, body := range []string{"first", "second"} {
		if _, err := sending.SendSync(context.Background(), message("pull", body)); err != nil {
			return err
		}
	}
	pulling, err := newPull("pull", "pull")
	if err != nil {
		return err
	}
	var got received
	err = eventually("both messages", func() bool {
		came, err := pulling.Poll(context.Background(), time.Second)
		if err == nil {
			got.add(came.GetMsgList()...)
			pulling.ACK(context.Background(), came, consumer.ConsumeSuccess)
		}
		return len(got.bodies()) == 2
	})
	return errors.Join(err, stop(pulling, sending))
}

// restart sends on while the broker is killed and started again.
func restart() error {
	sending, err := newProducer("restart")
	if err != nil {
		return err
	}
	var got received
	var consuming rocketmq.PushConsumer
	var bodies []string
	for i := range 200 {
		one := message("restart", fmt.Sprintf("%03d", i))
		err := eventually("a message is sent", func() bool {
			_, err := sending.SendSync(context.Background(), one)
			return err == nil
		})
		if err != nil {
			return err
		}
		bodies = append(bodies, string(one.Body))
		if i == 0 {
			if consuming, err = push("restart", everything, into(&got)); err != nil {
				return err
			}
		} else if i == 100 {
			fmt.Println("half")
		}
	}
	return errors.Join(got.expect(bodies...), stop(consuming, sending))
}
