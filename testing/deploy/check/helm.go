package main

import (
	"os"

	"sigs.k8s.io/yaml"
)

// Runs Helm on the chart with these values.
func (at places) helm(values map[string]any, args ...string) (string, error) {
	text, err := yaml.Marshal(values)
	if err != nil {
		return "", err
	}
	file, err := os.CreateTemp("", "netsy-values-*.yaml")
	if err != nil {
		return "", err
	}
	defer os.Remove(file.Name())
	defer file.Close()
	if _, err := file.Write(text); err != nil {
		return "", err
	}
	return output("helm", append(args, at.chart(), "--namespace", "default", "--values", file.Name())...)
}

// The manifests of a release called netsy, with these values and further Helm arguments.
func (at places) render(values map[string]any, args ...string) (string, error) {
	return at.helm(values, append([]string{"template", "netsy"}, args...)...)
}

// What Helm's linter finds wrong with the chart, warnings included.
func (at places) lint(values map[string]any) error {
	_, err := at.helm(values, "lint", "--strict")
	return err
}
