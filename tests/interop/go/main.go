// Runs scenarios with the official client for Go: interop NAMESRV [SCENARIO...].
//
// They run at the same time. Each has a topic and a group with its name.
package main

import (
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/apache/rocketmq-client-go/v2/rlog"
)

var scenarios = []struct {
	name string
	run  func() error
}{
	{"produce", produce}, {"batch", batch}, {"ordered", ordered}, {"delayed", delayed},
	{"transaction", transaction}, {"filter", filter}, {"retry", retry}, {"dead-letter", deadLetter},
	{"function", function},
	{"pull", pull}, {"request", request}, {"restart", restart},
}

func main() {
	rlog.SetLogLevel("error")
	wanted := os.Args[2:]
	results := make(chan string)
	running := 0
	for _, scenario := range scenarios {
		// The broker restarts only for those that expect it.
		if len(wanted) == 0 && scenario.name == "restart" ||
			len(wanted) > 0 && !strings.Contains(strings.Join(wanted, " "), scenario.name) {
			continue
		}
		running++
		go func() {
			begun := time.Now()
			if err := scenario.run(); err != nil {
				results <- fmt.Sprintf("FAILED %s: %v", scenario.name, err)
				return
			}
			results <- fmt.Sprintf("ok %s (%d ms)", scenario.name, time.Since(begun).Milliseconds())
		}()
	}
	failed := 0
	for range running {
		result := <-results
		fmt.Println(result)
		if !strings.HasPrefix(result, "ok") {
			failed++
		}
	}
	fmt.Printf("%d of %d scenarios passed\n", running-failed, running)
	if failed > 0 || running == 0 {
		os.Exit(1)
	}
}
