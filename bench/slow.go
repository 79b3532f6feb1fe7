package main

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

var slowNames = flag.String("slow", "", "instead of the rows, slow members down in these `rows`: all (those that need no root), devices (those that do), or any of "+slowRowNames())

func slowRowNames() string {
	var names []string
	for _, r := range slices.Concat(slowRows, deviceRows) {
		names = append(names, r.name)
	}
	return strings.Join(names, ",")
}

func selectedSlowRows() (selected []slowRow, err error) {
	byName := map[string][]slowRow{"all": slowRows, "devices": deviceRows}
	for _, r := range slices.Concat(slowRows, deviceRows) {
		byName[r.name] = []slowRow{r}
	}
	for name := range strings.SplitSeq(*slowNames, ",") {
		if byName[name] == nil {
			return nil, fmt.Errorf("-slow has %q: give all or devices, or choose from %s", name, slowRowNames())
		}
		selected = append(selected, byName[name]...)
	}
	flag.Visit(func(f *flag.Flag) {
		for i := 0; f.Name == "seconds" && i < len(selected); i++ {
			selected[i].seconds = *seconds
		}
	})
	if *seconds < recoveryWindow.Seconds() {
		return nil, fmt.Errorf("-seconds is %g: with -slow, give at least %g", *seconds, recoveryWindow.Seconds())
	}
	for i, r := range selected {
		if r.instruments.Device {
			selected[i].title += fmt.Sprintf(" for %g s", r.seconds)
			err = checkDeviceSupport()
		}
	}
	// With -seconds, the rows that differ only in their length are the same.
	return slices.CompactFunc(selected, func(a, b slowRow) bool { return a.title == b.title }), err
}

// reportSlowMembers prints each row as soon as it is measured. A row that fails does not stop the others.
func reportSlowMembers(product) (failures error) {
	selected, err := selectedSlowRows()
	if err != nil {
		return err
	}
	// The three disks and the pacer block in system calls, and Go can take milliseconds to reassign their processors.
	runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 4)
	products := selectedProducts()
	fmt.Print(slowHeader(products))
	for _, r := range selected {
		readings, err := takeTurns(r.name, products, func(p product) ([]reading, error) { return runTrial(r, p) })
		if err != nil {
			failures = errors.Join(failures, fmt.Errorf("%s failed: %w", r.name, err))
			fmt.Printf("| %s | **failed** |%s\n", r.title, strings.Repeat(" |", len(products)+1))
			continue
		}
		fmt.Print(slowLines(r, readings))
	}
	return failures
}

// takeTurns returns the readings by product and round.
func takeTurns[T any](name string, products []product, measure func(product) (T, error)) ([][]T, error) {
	readings := make([][]T, len(products))
	for round := range *rounds {
		for turn := range products {
			index := (round + turn) % len(products)
			log.Printf("%s: round %d of %d, %s", name, round+1, *rounds, products[index].name)
			taken, err := measure(products[index])
			if err != nil {
				return nil, fmt.Errorf("%s: %w", products[index].name, err)
			}
			readings[index] = append(readings[index], taken)
		}
	}
	return readings, nil
}

func runTrial(r slowRow, p product) (_ []reading, err error) {
	c, err := startSlowCluster(p, r.instruments)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, c.closeWithMembers()) }()
	t := &trial{slowCluster: c, instruments: r.instruments, length: time.Duration(r.seconds * float64(time.Second))}
	if t.prober, err = newProber(c.cluster); err == nil {
		unix.Sync()
		err = r.measure(t)
	}
	return t.readings, errors.Join(err, c.withLogs(c.check()))
}

func slowHeader(products []product) string {
	header := "| condition | measure |"
	for _, p := range products {
		header += " " + p.name + " |"
	}
	return header + " target |\n" + strings.Repeat("|---", len(products)+3) + "|\n"
}

// slowLines formats the median of the rounds, with the highest in parentheses.
func slowLines(r slowRow, readings [][][]reading) (text string) {
	format := func(value float64) string {
		switch {
		case math.IsInf(value, 1):
			return fmt.Sprint("> ", r.seconds)
		case value <= 0 || value == math.Trunc(value):
			return fmt.Sprintf("%.0f", value)
		}
		return number(value)
	}
	for line, first := range readings[0][0] {
		cells := []string{r.title, first.measure}
		for _, rounds := range readings {
			var values []float64
			for _, round := range rounds {
				values = append(values, round[line].value)
			}
			cell := format(median(values))
			if len(values) > 1 {
				cell += " (" + format(slices.Max(values)) + ")"
			}
			cells = append(cells, cell)
		}
		text += "| " + strings.Join(append(cells, first.target), " | ") + " |\n"
	}
	return text
}
