// Prints what go-amqp observes: amqp PREFIX FIRST SECOND.
//
// Senders use the first address, and receivers the second. Each scenario has the queue PREFIX-NAME.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/Azure/go-amqp"
)

type scene struct {
	context.Context
	scenario, name     string
	sending, receiving *amqp.Session
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func (s scene) saw(what string, value any) {
	fmt.Printf("= %s: %s: %v\n", s.scenario, what, value)
}

func (s scene) session(address string) *amqp.Session {
	options := &amqp.ConnOptions{SASLType: amqp.SASLTypeAnonymous()}
	return must(must(amqp.Dial(s, "amqp://"+address, options)).NewSession(s, nil))
}

func (s scene) send(messages ...*amqp.Message) {
	sender := must(s.sending.NewSender(s, s.name, &amqp.SenderOptions{TargetCapabilities: []string{"queue"}}))
	for _, message := range messages {
		check(sender.Send(s, message, nil))
	}
}

func (s scene) attach(options amqp.ReceiverOptions) (*amqp.Receiver, error) {
	options.SourceCapabilities = []string{"queue"}
	return s.receiving.NewReceiver(s, s.name, &options)
}

func (s scene) receiver(filters ...amqp.LinkFilter) *amqp.Receiver {
	return must(s.attach(amqp.ReceiverOptions{Filters: filters}))
}

func (s scene) take(receiver *amqp.Receiver) *amqp.Message {
	message := must(receiver.Receive(s, nil))
	check(receiver.AcceptMessage(s, message))
	return message
}

func (s scene) values(receiver *amqp.Receiver, count int) (values []any) {
	for range count {
		values = append(values, s.take(receiver).Value)
	}
	return values
}

func numbered(count int) (messages []*amqp.Message) {
	for number := range count {
		messages = append(messages, &amqp.Message{Value: number, ApplicationProperties: map[string]any{"amount": number}})
	}
	return messages
}

func fifo(s scene) {
	s.send(numbered(20)...)
	s.saw("received", s.values(s.receiver(), 20))
}

func message(s scene) {
	to, values := "elsewhere", []any{
		int8(-1), int16(2), int32(3), uint8(4), uint32(5), uint64(6), float32(0.5), amqp.Symbol("s"), amqp.UUID{9}, []byte{255},
	}
	properties := map[string]any{"at": time.UnixMilli(5)}
	for number, value := range values {
		properties[fmt.Sprint("p", number)] = value
	}
	s.send(&amqp.Message{
		Properties:            &amqp.MessageProperties{MessageID: []byte{1}, CorrelationID: amqp.UUID{2}, To: &to},
		ApplicationProperties: properties,
		Data:                  [][]byte{{1}, {2, 3}},
		Footer:                amqp.Annotations{"x-checksum": uint32(7)},
	}, &amqp.Message{Sequence: [][]any{{"a"}, {"b", true}}})
	receiver := s.receiver()
	came := s.take(receiver)
	s.saw("fields", fmt.Sprintf("%#v %v %v", came.Properties.MessageID, came.Properties.CorrelationID, *came.Properties.To))
	var typed []string
	for number := range values {
		typed = append(typed, fmt.Sprintf("%T %[1]v", came.ApplicationProperties[fmt.Sprint("p", number)]))
	}
	s.saw("properties", typed)
	s.saw("timestamp", came.ApplicationProperties["at"].(time.Time).UnixMilli())
	s.saw("data sections", came.Data)
	s.saw("footer", fmt.Sprintf("%T %[1]v", came.Footer["x-checksum"]))
	s.saw("sequence sections", s.take(receiver).Sequence)
}

func selector(s scene) {
	s.send(numbered(5)...)
	s.saw("selected", s.values(s.receiver(amqp.NewSelectorFilter("amount > 2")), 2))
	s.saw("left for others", s.values(s.receiver(), 3))
	_, err := s.attach(amqp.ReceiverOptions{Filters: []amqp.LinkFilter{amqp.NewSelectorFilter("amount >")}})
	var refusal *amqp.Error
	if errors.As(err, &refusal) {
		s.saw("an invalid one", refusal.Condition)
	} else {
		s.saw("an invalid one", err)
	}
}

func outcomes(s scene) {
	s.send(numbered(1)...)
	receiver, counts := s.receiver(), []uint32{}
	next := func() *amqp.Message {
		message, count := must(receiver.Receive(s, nil)), uint32(0)
		if message.Header != nil {
			count = message.Header.DeliveryCount
		}
		counts = append(counts, count)
		return message
	}
	check(receiver.ReleaseMessage(s, next()))
	check(receiver.ModifyMessage(s, next(), &amqp.ModifyMessageOptions{DeliveryFailed: true}))
	check(receiver.RejectMessage(s, next(), nil))
	s.saw("delivery count at first, released and failed", counts)
	s.send(&amqp.Message{Value: "next"})
	s.saw("after it was rejected", s.values(receiver, 1))
}

func presettled(s scene) {
	s.send(numbered(2)...)
	receiver := must(s.attach(amqp.ReceiverOptions{RequestedSenderSettleMode: amqp.SenderSettleModeSettled.Ptr()}))
	s.saw("received", []any{must(receiver.Receive(s, nil)).Value, must(receiver.Receive(s, nil)).Value})
	check(receiver.Close(s))
	s.send(&amqp.Message{Value: "next"})
	s.saw("afterwards", s.values(s.receiver(), 1))
}

func requestReply(s scene) {
	replies := must(s.sending.NewReceiver(s, "", &amqp.ReceiverOptions{DynamicAddress: true}))
	address := replies.Address()
	s.send(&amqp.Message{Value: "ping", Properties: &amqp.MessageProperties{ReplyTo: &address, MessageID: uint64(1)}})
	request := s.take(s.receiver()).Properties
	sender := must(s.receiving.NewSender(s, *request.ReplyTo, nil))
	check(sender.Send(s, &amqp.Message{Value: "pong", Properties: &amqp.MessageProperties{CorrelationID: request.MessageID}}, nil))
	reply := s.take(replies)
	s.saw("reply", []any{reply.Value, reply.Properties.CorrelationID})
}

func main() {
	scenarios := map[string]func(scene){
		"fifo": fifo, "message": message, "selector": selector, "outcomes": outcomes, "presettled": presettled,
		"request-reply": requestReply,
	}
	patience, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var running sync.WaitGroup
	for name, scenario := range scenarios {
		running.Add(1)
		go func() {
			defer running.Done()
			s := scene{Context: patience, scenario: name, name: os.Args[1] + "-" + name}
			defer func() {
				if failure := recover(); failure != nil {
					s.saw("failed", failure)
				}
			}()
			s.sending, s.receiving = s.session(os.Args[2]), s.session(os.Args[3])
			scenario(s)
		}()
	}
	running.Wait()
}
