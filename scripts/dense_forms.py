"""Refuses forms of Rust that put several thoughts on one line. Usage: dense_forms.py PATH..."""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import tree_sitter_rust
from tree_sitter import Language, Node, Parser

PARSER = Parser(Language(tree_sitter_rust.language()))


def parts(node: Node | None) -> list[Node]:
    """The named children of `node`, without comments."""
    return [child for child in node.named_children if not child.is_extra] if node else []


def kind_of(node: Node, field: str) -> str | None:
    child = node.child_by_field_name(field)
    return child.type if child else None


def text_of(node: Node, field: str) -> bytes:
    child = node.child_by_field_name(field)
    return (child.text or b"") if child else b""


def binds_a_tuple(node: Node) -> bool:
    """
    >>> count("let (a, mut b): (u8, u8) = (x, y);"), count("(self.a, self.b) = (x, y);"), count("let [a, b] = [x, y];")
    (1, 1, 1)

    A swap needs the tuple, and so does a pattern that can fail.

    >>> count("(a, b) = (b, a);"), count("let (a, b) = pair();"), count("let (Some(a), 1) = (x, y) else { return };")
    (0, 0, 0)
    """
    if node.type == "let_declaration" and not kind_of(node, "alternative"):
        fields = ("pattern", "value")
    elif node.type == "assignment_expression":
        fields = ("left", "right")
    else:
        return False

    lists = ("tuple_pattern", "tuple_expression", "slice_pattern", "array_expression")
    if any(kind_of(node, field) not in lists for field in fields):
        return False

    targets, values = ({part.text for part in parts(node.child_by_field_name(field))} for field in fields)
    is_swap = targets == values
    return not is_swap


def mixes_and_with_or(node: Node) -> bool:
    """
    >>> count("a || b && c"), count("a && b || c"), count("a || (b && c)"), count("run(|| a && b)")
    (1, 1, 0, 0)
    """
    return kind_of(node, "operator") == "||" and any(kind_of(side, "operator") == "&&" for side in parts(node))


def filters_without_the_value(node: Node) -> bool:
    """
    >>> count("a.filter(|_| b)"), count("a.filter(move |_a| b)"), count("a.take_if(|_| b)"), count("a.filter(|()| b)")
    (1, 1, 1, 1)
    >>> count("a.filter(|(_, b)| *b)"), count("a.map(|_| b)")
    (0, 0)
    """
    method = node.child_by_field_name("function")
    if not method or text_of(method, "field") not in (b"filter", b"take_if"):
        return False

    closures = parts(node.child_by_field_name("arguments"))
    return any(text_of(closure, "parameters").startswith((b"|_", b"|&_", b"|()|")) for closure in closures)


def matches_a_boolean(node: Node) -> bool:
    """Unlike clippy's `match_bool`, this also finds a match with guards.

    >>> count("match a { true if b => 1, _ => 2 }"), count("match a { (true, _) => 1, Ok(false) => 2 }")
    (1, 0)
    """
    if node.type != "match_expression":
        return False

    patterns = [parts(arm.child_by_field_name("pattern")) for arm in parts(node.child_by_field_name("body"))]
    return any(pattern[0].type == "boolean_literal" for pattern in patterns if pattern)


RULES: dict[Callable[[Node], bool], str] = {
    binds_a_tuple: "separate values are bound together: give each its own statement",
    mixes_and_with_or: "`&&` is mixed with `||`: name the conditions, or add parentheses",
    filters_without_the_value: "the filter ignores its value: write an `if`",
    matches_a_boolean: "a `match` on a boolean: write an `if`",
}


def nodes(code: bytes, offset: int = 0) -> Iterator[tuple[Node, int]]:
    """Yields each syntax node, with the offset in the file of the fragment that it was parsed from.

    A macro's arguments are only tokens to the parser, so each group in brackets is parsed again as an expression.

    >>> count("assert!(a || b && c, 'x');"), count("select! { biased; x = y => { let (a, b) = (x, y); } }")
    (1, 1)
    >>> count('log!("a || b && c"); /* let (a, b) = (x, y); */')
    0
    """
    pending = [PARSER.parse(code).root_node]
    while pending:
        node = pending.pop()
        pending += node.named_children
        yield node, offset
        if node.type == "token_tree" and node.start_byte > 0:
            yield from nodes(code[node.start_byte : node.end_byte] + b";", offset + node.start_byte)


def problems(code: bytes) -> list[tuple[int, str]]:
    """The line number and the message for each dense form in `code`."""
    found = set()
    for node, offset in nodes(code):
        for rule, message in RULES.items():
            if rule(node):
                line = code.count(b"\n", 0, offset + node.start_byte) + 1
                found.add((line, message))
    return sorted(found)


def count(body: str) -> int:
    """For the doctests: the number of dense forms in a function with this body."""
    return len(problems(f"fn f() {{ {body} }}".encode()))


def rust_files(path: Path) -> list[Path]:
    files = [path] if path.is_file() else sorted(file for file in path.rglob("*.rs") if "generated" not in file.parts)
    if not files:
        sys.exit(f"{path} holds no Rust source: name a file, or a directory such as crates")
    return files


if __name__ == "__main__":
    if not sys.argv[1:]:
        sys.exit(__doc__)
    files = [file for path in sys.argv[1:] for file in rust_files(Path(path))]
    lines = [f"{file}:{line}: {message}" for file in files for line, message in problems(file.read_bytes())]
    sys.exit("\n".join(lines) or None)
