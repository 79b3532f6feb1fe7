package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

var shellBlock = regexp.MustCompile("(?s)```sh[a-z,]*\n(.*?)```")

// A page of the manual, whose commands a check runs.
type page struct {
	name, text string
	// The blocks that were asked for and not found.
	missing error
}

func (at places) page(name string) (*page, error) {
	text, err := os.ReadFile(filepath.Join(at.deploy, "../docs", name))
	return &page{name: name, text: string(text)}, err
}

// The nth shell block under a heading, counted from 1.
func (p *page) block(heading string, n int) string {
	_, section, _ := strings.Cut(p.text, "\n"+heading+"\n")
	section, _, _ = strings.Cut(section, "\n##")
	blocks := shellBlock.FindAllStringSubmatch(section, -1)
	if len(blocks) < n {
		p.missing = errors.Join(p.missing, fmt.Errorf("docs/%s has no shell block %d under %q", p.name, n, heading))
		return ""
	}
	return blocks[n-1][1]
}
