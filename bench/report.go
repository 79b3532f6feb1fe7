package main

import (
	"fmt"
	"html"
	"math"
	"slices"
	"strings"
)

// A result is one line of the table. The maps are by product name.
type result struct {
	Row, Title, Measure string
	HigherIsBetter      bool
	Medians             map[string]float64
	// netsy's value divided by the reference's, per round and sorted. Empty if one product ran alone.
	Ratios []float64
	Target float64 `json:",omitempty"`
	// The highest of any sample.
	OtherPercent float64
	Samples      map[string][]sample
	Error        string `json:",omitempty"`
}

func summarize(row row, samples map[string][]sample, err error) (results []result) {
	if err != nil {
		return []result{{Row: row.name, Title: row.title, Measure: "**failed**", Error: err.Error()}}
	}
	for _, t := range row.targets {
		r := result{Row: row.name, Title: row.title, Measure: t.measure.name, HigherIsBetter: t.measure.higherIsBetter,
			Medians: map[string]float64{}, Samples: samples}
		for name, rounds := range samples {
			var values []float64
			for round, s := range rounds {
				values, r.OtherPercent = append(values, t.measure.of(s)), max(r.OtherPercent, s.OtherPercent)
				if name != "netsy" && len(samples) == 2 {
					r.Ratios = append(r.Ratios, t.measure.of(samples["netsy"][round])/t.measure.of(s))
				}
			}
			r.Medians[name] = median(values)
		}
		if slices.Sort(r.Ratios); samples["etcd"] != nil && samples["netsy"] != nil {
			r.Target = t.ratio
		}
		results = append(results, r)
	}
	return results
}

func median(values []float64) float64 {
	sorted := slices.Sorted(slices.Values(values))
	return (sorted[len(sorted)/2] + sorted[(len(sorted)-1)/2]) / 2
}

// number formats a positive value with at least three significant digits, and a missing one as nothing.
func number(value float64) string {
	if value <= 0 {
		return ""
	}
	return fmt.Sprintf("%.*f", max(0, 2-int(math.Floor(math.Log10(value)))), value)
}

func table(products []product, results []result) string {
	text := "| workload | measure |"
	for _, p := range products {
		text += " " + p.name + " |"
	}
	text += " ratio (range) | target | other CPU |\n" + strings.Repeat("|---", len(products)+5) + "|\n"
	for _, r := range results {
		cells := []string{r.Title, r.Measure}
		for _, p := range products {
			cells = append(cells, number(r.Medians[p.name]))
		}
		var ratio, target, other string
		if len(r.Ratios) > 0 {
			ratio = fmt.Sprintf("%.2f (%.2f to %.2f)", median(r.Ratios), slices.Min(r.Ratios), slices.Max(r.Ratios))
		}
		if r.Target > 0 && r.HigherIsBetter {
			target = fmt.Sprint("≥ ", r.Target)
		} else if r.Target > 0 {
			target = fmt.Sprintf("≤ %.3g", r.Target)
		}
		// Other CPU is measured only under load.
		if r.Error == "" && r.Samples[products[0].name][0].PerSecond > 0 {
			other = fmt.Sprintf("%.0f %%", r.OtherPercent)
		}
		text += "| " + strings.Join(append(cells, ratio, target, other), " | ") + " |\n"
	}
	return text
}

// chart draws one bar per ratio. It inverts the ratios of costs, so that a longer bar is always better for netsy.
func chart(reference string, results []result) string {
	const left, barsWidth, top, pitch = 480.0, 340.0, 60, 26
	results = slices.DeleteFunc(slices.Clone(results), func(r result) bool { return len(r.Ratios) == 0 })
	factors, longest := make([]float64, len(results)), 1.0
	for i, r := range results {
		if factors[i] = median(r.Ratios); !r.HigherIsBetter {
			factors[i] = 1 / factors[i]
		}
		longest = max(longest, factors[i])
	}
	var svg strings.Builder
	line := func(format string, args ...any) { fmt.Fprintf(&svg, format+"\n", args...) }
	bottom, parity := top+pitch*len(results), left+barsWidth/longest
	line(`<svg xmlns="http://www.w3.org/2000/svg" width="880" height="%d" font-family="sans-serif" font-size="13">`, bottom+12)
	line(`<rect width="100%%" height="100%%" fill="white"/>`)
	line(`<text x="12" y="24" font-weight="bold">netsy relative to %s: throughput ratio, or the inverse for CPU and latency. `+
		`Longer is better.</text>`, reference)
	line(`<path d="M%.0f %dV%d" stroke="#888" stroke-dasharray="4"/>`, parity, top-6, bottom)
	line(`<text x="%.0f" y="%d" text-anchor="middle">%s = 1</text>`, parity, top-10, reference)
	for i, r := range results {
		y, width := top+pitch*i, barsWidth*factors[i]/longest
		if i == 0 || r.Row != results[i-1].Row {
			line(`<text x="12" y="%d">%s</text>`, y+14, html.EscapeString(r.Title))
		}
		line(`<text x="%.0f" y="%d" text-anchor="end" fill="#555">%s</text>`, left-8, y+14, html.EscapeString(r.Measure))
		line(`<rect x="%.0f" y="%d" width="%.0f" height="18" fill="#2b6cb0" fill-opacity="0.8"/>`, left, y, width)
		line(`<text x="%.0f" y="%d">%.2f×</text>`, left+width+6, y+14, factors[i])
	}
	line(`</svg>`)
	return svg.String()
}
