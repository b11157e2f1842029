// Command originals runs hashicorp/raft and hashicorp/memberlist in the situations of docs/internals/known-failures.md, with all nodes in one process.
// It prints the findings as a JSON object.
//
//	originals hang | diverged | slow | restart | highest
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"time"

	"coterie.test/interop/lines"
)

const patience = 30 * time.Second // for certain events on a busy machine

var situations = map[string]func() (lines.Fields, error){
	"hang":     hang,
	"diverged": diverged,
	"slow":     slow,
	"restart":  restart,
	"highest":  highest,
}

// within waits until a condition holds.
func within(patience time.Duration, what string, holds func() bool) error {
	for end := time.Now().Add(patience); !holds(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(end) {
			return fmt.Errorf("not within %v: %s", patience, what)
		}
	}
	return nil
}

func main() {
	if len(os.Args) != 2 || situations[os.Args[1]] == nil {
		lines.Die(fmt.Errorf("one of hang, diverged, slow, restart, highest is wanted, not %q", os.Args[1:]))
	}
	found, err := situations[os.Args[1]]()
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(found)
	}
	if err != nil {
		lines.Die(err)
	}
}
