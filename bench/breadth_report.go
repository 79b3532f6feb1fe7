package main

import (
	"cmp"
	"errors"
	"fmt"
	"strings"
)

// The large size may cost this many times the small one.
const growthMax = 12

var (
	operationCPU  = measure{"CPU, ms", false, func(s sample) float64 { return s.OperationMs }}
	operationPeak = measure{"peak, MiB", false, func(s sample) float64 { return s.PeakMiB }}
	operationRise = measure{"rise, MiB", false, func(s sample) float64 { return s.RiseMiB }}
)

// A jobReport has all rounds of one job. The last product is the one whose growth is reported.
type jobReport struct {
	job
	products []product
	// By product name.
	small, large map[string][]sample
	// At the large size, by product and round.
	readings [][][]reading
	err      error
}

// collectJob picks the job with this index from a session's outcomes, which are by product and round.
func collectJob(j job, index int, products []product, pairs [][]sizePair) jobReport {
	r := jobReport{job: j, products: products, small: map[string][]sample{}, large: map[string][]sample{}}
	for i, p := range products {
		var readings [][]reading
		for _, pair := range pairs[i] {
			small, large := pair.small[index], pair.large[index]
			r.small[p.name] = append(r.small[p.name], small.sample)
			r.large[p.name] = append(r.large[p.name], large.sample)
			readings = append(readings, large.readings)
			if err := cmp.Or(small.err, large.err); err != nil {
				r.err = errors.Join(r.err, fmt.Errorf("%s failed on %s: %w", j.label(), p.name, err))
			}
		}
		r.readings = append(r.readings, readings)
	}
	return r
}

func breadthColumns(products []product) []string {
	columns := []string{"row", "operation"}
	for _, p := range products {
		columns = append(columns, p.name+", CPU ms")
	}
	return append(columns, "ratio", "target", "ratio at a tenth", "CPU growth", "peak, MiB", "rise, MiB", "peak growth")
}

func breadthHeader(products []product) string {
	columns := breadthColumns(products)
	return tableLine(columns) + strings.Repeat("|---", len(columns)) + "|\n"
}

func tableLine(cells []string) string { return "| " + strings.Join(cells, " | ") + " |\n" }

func (r jobReport) description() string { return fmt.Sprintf(r.title, scaled(r.size)) }

func (r jobReport) summary(m measure, samples map[string][]sample) result {
	return summarize(row{targets: []target{{m, r.target}}}, samples, nil)[0]
}

func (r jobReport) line() string {
	cells := []string{"`" + r.label() + "`", r.description()}
	if r.err != nil {
		cells = append(cells, "**failed**")
		return tableLine(append(cells, make([]string, len(breadthColumns(r.products))-len(cells))...))
	}

	large := r.summary(operationCPU, r.large)
	for _, p := range r.products {
		cells = append(cells, number(large.Medians[p.name]))
	}
	var target string
	if large.Target > 0 {
		target = fmt.Sprint("≤ ", large.Target)
	}
	return tableLine(append(cells,
		ratioCell(large),
		target,
		ratioCell(r.summary(operationCPU, r.small)),
		r.growthCell(operationCPU),
		fmt.Sprintf("%.0f", r.lastMedian(operationPeak, r.large)),
		fmt.Sprintf("%.0f", r.lastMedian(operationRise, r.large)),
		r.growthCell(operationPeak),
	))
}

func (r jobReport) lastMedian(m measure, samples map[string][]sample) float64 {
	return r.summary(m, samples).Medians[r.products[len(r.products)-1].name]
}

func (r jobReport) growthCell(m measure) string {
	return boldAbove(r.lastMedian(m, r.large)/r.lastMedian(m, r.small), growthMax)
}

func ratioCell(r result) string {
	if len(r.Ratios) == 0 {
		return ""
	}
	return boldAbove(median(r.Ratios), r.Target)
}

// boldAbove marks a value that misses its target. A limit of 0 is none.
func boldAbove(value, limit float64) string {
	if limit > 0 && value > limit {
		return fmt.Sprintf("**%.2f**", value)
	}
	return fmt.Sprintf("%.2f", value)
}

// otherLines formats what the job has measured besides CPU time and memory.
func (r jobReport) otherLines() string {
	if r.err != nil {
		return ""
	}
	return slowLines(slowRow{title: "`" + r.label() + "`"}, r.readings)
}
