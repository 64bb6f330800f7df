// One instance of a generated application, with the released client for Go. It checks nothing, and
// writes what it sees to standard error, which is the journal. tests/applications/tests/programs.rs
// starts it, and a line on standard input stops it.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

var stop = make(chan struct{})

func main() {
	rlog.SetLogLevel("fatal")
	go readInput()
	running, err := start()
	if err != nil {
		// The client cannot start a second time, so the supervisor starts another process.
		record(map[string]string{"Failed": err.Error()})
		time.Sleep(time.Second)
		os.Exit(1)
	}
	record("Subscribed")
	<-stop
	record("Closing")
	if err := running.Shutdown(); err != nil {
		record(map[string]string{"Failed": err.Error()})
	}
}

func start() (rocketmq.PushConsumer, error) {
	options := []consumer.Option{
		consumer.WithGroupName(os.Getenv("APP_GROUP")),
		consumer.WithNsResolver(primitive.NewPassthroughResolver([]string{os.Getenv("APP_ADDRESS")})),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
		consumer.WithConsumeGoroutineNums(number("APP_CONCURRENCY")),
	}
	made, err := rocketmq.NewPushConsumer(options...)
	if err != nil {
		return nil, err
	}
	selector := consumer.MessageSelector{Type: consumer.TAG, Expression: os.Getenv("APP_TAGS")}
	if err := made.Subscribe(os.Getenv("APP_NAME"), selector, listen); err != nil {
		return nil, err
	}
	return made, made.Start()
}

func listen(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
	numbers := []int{int(messages[0].Body[0])}
	record(map[string]any{"Began": numbers})
	outcome := work(numbers[0])
	record(map[string]any{"Ended": []any{numbers, outcome}})
	if outcome == "Processed" {
		return consumer.ConsumeSuccess, nil
	}
	return consumer.ConsumeRetryLater, nil
}

// work returns the outcome of a call.
func work(message int) string {
	time.Sleep(time.Duration(number("APP_WORK_MS")) * time.Millisecond)
	isPoison := message == number("APP_POISON")
	if isPoison && os.Getenv("APP_POISON_EFFECT") == "Hangs" {
		<-stop
		return "Cancelled"
	}
	if _, err := os.Stat(os.Getenv("APP_OUTAGE_FILE")); isPoison || err == nil {
		return "Failed"
	}
	return "Processed"
}

// record appends an event with one write.
func record(event any) {
	line, err := json.Marshal([]any{time.Now().UTC().Format("04:05.000"), number("APP_INDEX"), event})
	if err != nil {
		panic(err)
	}
	fmt.Fprintf(os.Stderr, "%s\n", line)
}

func number(variable string) int {
	value, err := strconv.Atoi(os.Getenv(variable))
	if err != nil {
		panic(err)
	}
	return value
}

// readInput ends the process when the test has gone.
func readInput() {
	lines := bufio.NewScanner(os.Stdin)
	if lines.Scan() {
		close(stop)
	}
	for lines.Scan() {
	}
	os.Exit(1)
}
