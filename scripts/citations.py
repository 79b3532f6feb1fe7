"""Finds comments in Rust and proto sources that cite something outside the repository, for `scripts/docs-commands --links`.

`python3 -m doctest scripts/citations.py` runs the examples.
"""

import pathlib
import re
from collections.abc import Iterator

# Literals are matched too, so that a "//" inside one starts no comment. A run of line comments is one comment.
TOKEN = re.compile(
    r"""
      (?P<comment> //[^\n]* (?: \n[ \t]*//[^\n]* )* | /\* .*? \*/ )
    | \b[bc]?r(?P<hashes>\#*)" .*? "(?P=hashes)
    | " (?: \\. | [^"\\] )* "
    | ' (?: \\. | [^'\\] ) '
    """,
    re.DOTALL | re.VERBOSE,
)
CITATION = re.compile(r"\w+://\S+|(?P<page>[\w./-]+\.md)\b|(?P<flaw>\b[Ff]laws?[\s/!]+\d+)")


def broken(source: str, directory: pathlib.Path, root: pathlib.Path) -> Iterator[tuple[int, str]]:
    r"""Yields the line and the error for each bad citation in `source`, a file in `directory`.

    A page is cited by its path from `root` or from `directory`.

    >>> root = pathlib.Path(__file__).resolve().parent.parent
    >>> def lines(source: str) -> list[int]:
    ...     return [line for line, _ in broken(source, root / "crates", root)]
    >>> lines("// docs/internals/protocol.md, ../README.md, https://example.org/x.md, a flaw")
    []
    >>> lines("f(); // etcd.md 2.4\n/// ../../README.md\n/* a\n docs/gone.md */")
    [1, 2, 4]
    >>> lines("//! Flaw 3, and flaws\n//! 4 and 5")
    [1, 1]
    >>> lines('f("// x.md", r#"" // x.md"#, "\\" // Flaw 1");')
    []
    >>> lines("fn f<'a>(x: &'a u8) { g('\"', '\\''); } // x.md \"")
    [1]
    """
    for token in TOKEN.finditer(source):
        if not token["comment"]:
            continue
        for citation in CITATION.finditer(source, *token.span()):
            line = source.count("\n", 0, citation.start()) + 1
            if citation["flaw"]:
                yield line, "a numbered flaw refers to nothing in the repository: state the rule in the comment"
            elif page := citation["page"]:
                candidates = ((base / page).resolve() for base in (root, directory))
                if not any(path.is_relative_to(root) and path.is_file() for path in candidates):
                    yield line, f"{page} is not in the repository: give its path from the root, or state the rule here"
