// Executes the requests of bench/src/goals/peers/protocol.rs on NATS JetStream. The arguments are
// the address of a server, whether it is durable, and the number of replicas. Any error ends the process.
package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

const (
	callersMax = 64
	timeout    = 120 * time.Second
)

var body = func() []byte {
	body, state := make([]byte, 1024), uint32(1)
	for i := range body {
		state = state*1_664_525 + 1_013_904_223
		body[i] = byte(state >> 24)
	}
	return body
}()

type result struct {
	messages  int64
	elapsed   time.Duration
	latencies []time.Duration
}

func main() {
	// With a heap this small, the default would collect after every few thousand messages.
	debug.SetGCPercent(1000)
	d := &driver{durable: must(strconv.ParseBool(os.Args[2])), replicas: must(strconv.Atoi(os.Args[3]))}
	d.connect(os.Args[1])
	for requests := bufio.NewScanner(os.Stdin); requests.Scan(); {
		done := execute(d, strings.Fields(requests.Text()))
		line := fmt.Appendf(nil, "RESULT %d %d", done.messages, int64(done.elapsed))
		for _, latency := range done.latencies {
			line = fmt.Appendf(line, " %d", int64(latency))
		}
		fmt.Println(string(line))
	}
}

func execute(d *driver, words []string) result {
	topic := words[1]
	number := func(i int) int64 { return must(strconv.ParseInt(words[2+i], 10, 64)) }
	switch words[0] {
	case "create":
		d.create(topic)
		return result{}
	case "stored":
		return result{messages: d.stored(topic)}
	case "send":
		return send(d, topic, number(0), number(1), time.Duration(number(2))*time.Millisecond, number(3))
	case "read":
		return read(d, topic, number(0))
	case "e2e":
		return endToEnd(d, topic, number(0), number(1))
	}
	panic("unknown request " + words[0])
}

func send(d *driver, topic string, callers, batch int64, limit time.Duration, messagesMax int64) result {
	var taken, acknowledged atomic.Int64
	var latencies []time.Duration
	var sending sync.WaitGroup
	begun := time.Now()
	for range callers {
		sending.Go(func() {
			for time.Since(begun) < limit && taken.Add(batch) <= messagesMax {
				sent := time.Now()
				d.publish(topic, body, batch)
				if callers == 1 {
					latencies = append(latencies, time.Since(sent))
				}
				acknowledged.Add(batch)
			}
		})
	}
	sending.Wait()
	return result{acknowledged.Load(), time.Since(begun), latencies}
}

func read(d *driver, topic string, messages int64) (done result) {
	var first time.Time
	all := make(chan struct{})
	stop := d.consume(topic, func(received []byte) {
		if !bytes.Equal(received, body) {
			log.Fatal("a body is corrupt")
		}
		if done.messages++; done.messages == 1 {
			first = time.Now()
		}
		if done.messages == messages {
			done.elapsed = time.Since(first)
			close(all)
		}
	})
	await(all)
	stop()
	return done
}

func endToEnd(d *driver, topic string, rate, messages int64) (done result) {
	epoch, primers := time.Now(), 0
	primed, all := make(chan struct{}), make(chan struct{})
	stop := d.consume(topic, func(received []byte) {
		if bytes.Equal(received, body) {
			if primers++; primers == callersMax {
				close(primed)
			}
			return
		}
		due := time.Duration(binary.BigEndian.Uint64(received))
		done.latencies = append(done.latencies, time.Since(epoch)-due)
		if done.messages++; done.messages == messages {
			close(all)
		}
	})
	send(d, topic, callersMax, 1, timeout, callersMax)
	await(primed)
	// time.Sleep can be a millisecond late, and a sleeping system call would hold a processor.
	descriptor := must(unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK))
	timer := os.NewFile(uintptr(descriptor), "timer")
	defer timer.Close()
	var sending sync.WaitGroup
	window := make(chan struct{}, callersMax)
	begun := time.Since(epoch)
	for number := range messages {
		due := begun + time.Duration(number*int64(time.Second)/rate)
		stamped := bytes.Clone(body)
		binary.BigEndian.PutUint64(stamped, uint64(due))
		if left := due - time.Since(epoch); left > 0 {
			expiry := unix.ItimerSpec{Value: unix.NsecToTimespec(int64(left))}
			check(unix.TimerfdSettime(descriptor, 0, &expiry, nil))
			must(timer.Read(make([]byte, 8)))
		}
		window <- struct{}{}
		sending.Go(func() {
			d.publish(topic, stamped, 1)
			<-window
		})
	}
	sending.Wait()
	await(all)
	done.elapsed = time.Since(epoch) - begun
	stop()
	return done
}

func await(event <-chan struct{}) {
	select {
	case <-event:
	case <-time.After(timeout):
		log.Fatal("the consumer timed out")
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
