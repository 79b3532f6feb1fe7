"""What a PromQL expression asks for: names of metrics and of labels. Prometheus itself checks the syntax."""

import re
from typing import NamedTuple

TOKEN = re.compile(r"""
    (?P<text>"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|`[^`]*`)
  | (?P<range>\[[^\]]*\])
  | (?P<word>[a-zA-Z_:$][a-zA-Z0-9_:]*)
  | (?P<number>[0-9][0-9a-zA-Z.]*)
  | (?P<mark>=~|!~|!=|==|[^\s\w])
""", re.VERBOSE)
# Followed by labels in parentheses.
GROUPING = {"by", "without", "on", "ignoring", "group_left", "group_right"}
OPERATORS = {"and", "or", "unless", "bool", "offset", "atan2", "inf", "nan"}


class Selector(NamedTuple):
    metric: str
    # The labels that it compares.
    labels: set
    # As it is written.
    text: str


def asked(expression):
    """The selectors, and the labels that results are grouped or matched by."""
    found = list(TOKEN.finditer(expression))
    tokens = [(token.lastgroup, token.group()) for token in found]
    selectors, grouping = [], set()
    at = 0

    def mark(ahead):
        return tokens[ahead][1] if ahead < len(tokens) else ""

    def until(end, start):
        ahead = start
        while mark(ahead) != end:
            if ahead >= len(tokens):
                raise ValueError(f"no {end!r} in {expression!r}")
            ahead += 1
        return ahead

    while at < len(tokens):
        kind, token = tokens[at]
        at += 1
        if token == "{":
            raise ValueError(f"a selector without a metric's name in {expression!r}")
        if kind != "word" or token.lower() in OPERATORS:
            continue
        if token.lower() in GROUPING:
            # `group_left` may stand alone.
            if mark(at) == "(":
                end = until(")", at)
                grouping.update(word for kind, word in tokens[at:end] if kind == "word")
                at = end + 1
        elif mark(at) == "{":
            end = until("}", at)
            labels = {word for kind, word in tokens[at:end] if kind == "word"}
            selectors.append(Selector(token, labels, expression[found[at - 1].start():found[end].end()]))
            at = end + 1
        elif mark(at) not in ("(", "by", "without"):
            selectors.append(Selector(token, set(), token))
    return selectors, grouping
