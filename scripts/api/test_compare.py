"""Runs compare.py on small crates with deliberate changes."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

HERE = Path(__file__).parent

# The old source, the new source, and the report.
BREAKS = [
    ("pub fn f() {}", "", "f(): was removed or hidden"),
    ("pub fn f() {}", "#[doc(hidden)] pub fn f() {}", "f(): was removed or hidden"),
    ("mod m { pub struct S; } pub use m::S;", "mod m { pub struct S; }", "S: was removed or hidden"),
    ("mod m { pub struct S; } pub use m::*;", "mod m {} pub use m::*;", "S: was removed or hidden"),
    ("pub fn f(_: u8) {}", "pub fn f(_: u8, _: u8) {}", "f(): changed from `fn(u8)` to `fn(u8, u8)`"),
    ("pub fn f() {}", "pub async fn f() {}", "f(): changed from `fn()` to `async fn()`"),
    ("pub const fn f() {}", "pub fn f() {}", "f() as a const fn: was removed"),
    ("pub fn f<T>(_: T) {}", "pub fn f<T: Send>(_: T) {}", "f(): changed"),
    ("pub fn f(_: impl Send) {}", "pub fn f(_: impl Sync) {}", "f(): changed"),
    ("pub const C: u8 = 0;", "pub const C: u16 = 0;", "C: changed"),
    ("pub type T = [u8; 1];", "pub type T = [u8; 2];", "T: changed"),
    ("pub struct S { pub a: u8, pub b: u8 }", "pub struct S { pub a: u8 }", "S.b: was removed"),
    ("pub struct S { pub a: Option<&'static str> }", "pub struct S { pub a: Option<String> }", "S.a: changed"),
    ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }", "S: has the new field `b`"),
    ("pub struct S {}", "pub struct S { #[doc(hidden)] pub b: u8 }", "S: has the new field `b`"),
    ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }", "S: has a new private field"),
    ("pub struct S; impl S { pub fn f(&self) {} }", "pub struct S; impl S { pub fn f(&mut self) {} }", "S::f: changed"),
    ("#[derive(Clone)] pub struct S;", "pub struct S;", "impl core::clone::Clone for"),
    ("pub struct S(u8);", "pub struct S(std::sync::MutexGuard<'static, u8>);", "impl core::marker::Send for"),
    ("pub enum E { A }", "pub enum E { A, B }", "E: has the new variant `B`"),
    ("pub enum E { A }", "#[non_exhaustive] pub enum E { A }", "became non-exhaustive"),
    ("pub enum E { A { a: u8 } }", "pub enum E { A { a: u8, b: u8 } }", "E::A: has the new field `b`"),
    ("pub enum E { A = 1 }", "pub enum E { A = 2 }", "E::A: changed"),
    ("pub trait T {}", "pub trait T { #[doc(hidden)] fn f(&self); }", "T: has the new required item `f`"),
    ("pub trait T { fn f(&self) {} }", "pub trait T { fn f(&self); }", "T: has the new required item `f`"),
    ("pub trait T {}", "pub trait T: Send {}", "T: changed"),
    ("pub trait T {}", "pub trait T { #[doc(hidden)] fn f<A>(&self) {} }", "dyn "),
]

COMPATIBLE = [
    ("pub fn f(a: u8) {}", "pub const fn f(b: u8) {} pub fn g() {}"),
    ("#[doc(hidden)] pub fn f() {}", ""),
    ("pub struct S { pub a: u8, b: u8 }", "#[derive(Clone)] pub struct S { pub a: u8, pub c: u8, d: u16 }"),
    ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
    ("pub trait T { fn f(&self); }", "pub trait T { fn f(&self) {} fn g(&self) {} }"),
    ("pub struct S; pub fn f(_: S) {}", "pub mod a { pub struct R; } pub use a::R as S; pub fn f(_: a::R) {}"),
]

# The old source, the new source, and the paths that are reported as new.
ADDITIONS = [
    ("", "pub fn f() {}", "f()"),
    ("", "pub const C: u8 = 0; pub static V: u8 = 0; pub type T = u8;", "C T V"),
    ("", "pub mod m { pub struct S { pub a: u8 } }", "m"),
    ("", "pub struct S { pub a: u8 } impl S { pub fn f() {} }", "S"),
    ("", "pub enum E { A } pub trait T { fn f(&self); }", "E T"),
    ("", "pub use std::fmt::Error;", "Error"),
    ("#[doc(hidden)] pub fn f() {}", "pub fn f() {}", "f()"),
    ("pub struct S;", "pub struct S; impl S { pub const fn f() {} pub const C: u8 = 0; }", "S::C S::f"),
    ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8 } impl S { pub fn a() {} }", "S::a"),
    ("pub struct S { a: u8 }", "pub struct S { pub a: u8 }", "S.a"),
    ("#[non_exhaustive] pub struct S {}", "#[non_exhaustive] pub struct S { pub a: u8 }", "S.a"),
    ("pub trait T {}", "pub trait T { fn f(&self) {} }", "T::f"),
    ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8 } pub use S as R;", "R"),
    ("pub struct S; pub use S as R;", "pub struct S; pub use S as R; impl S { pub fn f() {} }", "R::f"),
    ("mod m {} pub use m::*;", "mod m { pub struct S; } pub use m::*;", "S"),
    ("pub struct S;", "pub mod m { pub struct S; } pub use m::S;", "m"),
    ("pub struct S;", "mod m { pub struct S; } pub use m::{S, S as R};", "R"),
    ("pub struct S;", "mod m { pub struct S; impl S { pub fn f() {} } } pub use m::S;", "S::f"),
]

NOT_ADDITIONS = [
    ("", "pub(crate) fn f() {} mod m { pub struct S; }"),
    ("", "#[doc(hidden)] pub fn f() {} #[doc(hidden)] pub mod m { pub struct S; }"),
    ("", "mod m { pub struct S; } #[doc(hidden)] pub use m::S;"),
    ("", "mod m { #[doc(hidden)] pub struct S; } pub use m::S;"),
    ("pub struct S;", "pub struct S; impl S { #[doc(hidden)] pub fn f() {} } #[doc(hidden)] impl S { pub fn g() {} }"),
    ("pub struct S { a: u8 }", "pub struct S { a: u8, #[doc(hidden)] pub b: u8 }"),
    ("pub struct S;", "pub struct S; impl std::ops::Not for S { type Output = S; fn not(self) -> S { S } }"),
    ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B { b: u8 } }"),
    ("pub fn f() {}", "pub const fn f() {}"),
    ("pub struct S { pub a: u8 }", "#[doc(hidden)] pub mod m { pub struct S { pub a: u8 } } pub use m::S;"),
    ("pub mod m {} pub fn f() {}", "pub mod m { pub fn f() {} } pub use m::f;"),
]


def run(old: str, new: str, listed: str | None) -> tuple[int, list[str]]:
    """Runs compare.py, with `listed` as the text of its file of additions."""
    command = [sys.executable, "-B", str(HERE / "compare.py"), old, new]
    if listed is not None:
        file = Path(new, "additions.txt")
        file.write_text(listed)
        command.append(str(file))
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    return result.returncode, result.stdout.splitlines()


def reported(lines: list[str], text: str) -> list[str]:
    """The paths that are reported with this text."""
    return [line.removeprefix("went wrong: ").partition(": ")[0] for line in lines if text in line]


def compare(cases: list[tuple[str, ...]], listed: str | None = None) -> tuple[int, list[str]]:
    """Puts each case into a module of its own, so that rustdoc runs once per side."""
    with tempfile.TemporaryDirectory() as directory:
        sides = [f"{directory}/old", f"{directory}/new"]
        for side, output in enumerate(sides):
            source = "".join(f"pub mod case{number} {{ {case[side]} }}" for number, case in enumerate(cases))
            rustdoc = [str(HERE / "rustdoc"), "-", "--edition=2024", "--crate-name=c", "-o", output]
            subprocess.run(rustdoc, input=source, text=True, check=True)
        return run(sides[0], sides[1], listed)


def compare_with_new_crate(old_c: str, new_c: str, new_d: str) -> tuple[int, list[str]]:
    """Compares crate `c` with a version of it that depends on the new crate `d`."""
    with tempfile.TemporaryDirectory() as directory:
        old, new, library = f"{directory}/old", f"{directory}/new", f"{directory}/libd.rmeta"
        rustdoc = str(HERE / "rustdoc")
        for tool, source in [
            ([rustdoc, "--crate-name=c", "-o", old], old_c),
            (["rustc", "--crate-name=d", "--crate-type=lib", "--emit=metadata", "-o", library], new_d),
            ([rustdoc, "--crate-name=d", "-o", new], new_d),
            ([rustdoc, "--crate-name=c", f"--extern=d={library}", "-o", new], new_c),
        ]:
            subprocess.run([*tool, "-", "--edition=2024"], input=source, text=True, check=True)
        return run(old, new, "")


class Compare(unittest.TestCase):
    def test_each_break_is_reported_once(self) -> None:
        status, lines = compare(list(BREAKS), "")
        self.assertEqual(status, 1)
        for number, (old, new, expected) in enumerate(BREAKS):
            with self.subTest(old=old, new=new):
                reports = [line for line in lines if f"c::case{number}::" in line]
                self.assertEqual(len(reports), 1, reports)
                self.assertIn(expected, reports[0])

    def test_compatible_changes_pass(self) -> None:
        status, lines = compare(list(COMPATIBLE))
        self.assertEqual(status, 0, lines)

    def test_an_item_may_move_to_another_crate_behind_a_reexport(self) -> None:
        module = "pub mod m { #[derive(Clone)] pub struct S; impl S { pub fn f(&self) -> Option<S> { None } } }"
        user = "pub use m::S; pub fn g(_: S) {}"
        for moved, expected in [(module, 0), (module.replace("fn f", "fn h"), 1)]:
            with self.subTest(moved=moved):
                status, lines = compare_with_new_crate(module + user, "pub use d::m;" + user, moved)
                self.assertEqual(status, expected, lines)
                self.assertEqual(reported(lines, "was removed"), ["c::S::f", "c::m::S::f"] if expected else [])


class Additions(unittest.TestCase):
    def test_each_new_item_is_reported_once_with_the_remedies(self) -> None:
        status, lines = compare(list(ADDITIONS), "")
        self.assertEqual(status, 1)
        self.assertRegex(lines[0], r"make it private.*#\[doc\(hidden\)\].*additions\.txt")
        expected = [f"c::case{number}::{path}" for number, case in enumerate(ADDITIONS) for path in case[2].split()]
        self.assertCountEqual(reported(lines, "is new"), expected)

    def test_items_that_are_hidden_or_cannot_be_hidden_pass(self) -> None:
        status, lines = compare(list(NOT_ADDITIONS), "")
        self.assertEqual(status, 0, lines)

    def test_each_member_of_a_listed_type_needs_its_own_entry(self) -> None:
        cases: list[tuple[str, ...]] = [("", "pub enum E { A(u8) } impl E { pub fn f() {} }")]
        listed = "# A comment.\n\nc::case0::E # A reason.\n"
        status, lines = compare(cases, listed)
        self.assertEqual((status, reported(lines, "is new")), (1, ["c::case0::E::f"]))
        status, lines = compare(cases, listed + "c::case0::E::f # A reason.\n")
        self.assertEqual(status, 0, lines)

    def test_an_entry_for_a_released_hidden_or_missing_item_is_stale(self) -> None:
        paths = [f"c::case0::{name}()" for name in "fgh"]
        listed = "".join(f"{path} # A reason.\n" for path in paths)
        status, lines = compare([("pub fn f() {}", "pub fn f() {} #[doc(hidden)] pub fn g() {}")], listed)
        self.assertEqual((status, reported(lines, "stale")), (1, paths))

    def test_an_entry_needs_a_reason(self) -> None:
        status, lines = compare([("", "pub fn f() {}")], "c::case0::f() #\n")
        self.assertEqual(status, 1)
        self.assertIn("additions.txt:1: c::case0::f() has no reason", lines[0])

    def test_a_move_to_another_crate_excuses_only_the_moved_items(self) -> None:
        status, lines = compare_with_new_crate(
            "pub struct A { pub a: u8 } pub enum B {}",
            "pub use d::{A, A as R, hidden::B};",
            "mod m { pub struct A { pub a: u8 } } pub use m::A; impl A { pub fn f() {} } pub fn g() {}"
            "#[doc(hidden)] pub mod hidden { pub enum B {} }",
        )
        self.assertEqual((status, reported(lines, "went wrong")), (1, ["c::A::f", "c::R", "d::g()"]))

    def test_a_new_crate_may_be_hidden_as_a_whole(self) -> None:
        hidden = "#![doc(hidden)] pub struct S; pub fn f() {}"
        status, lines = compare_with_new_crate("pub struct S;", "pub use d::S;", hidden)
        self.assertEqual(status, 0, lines)


if __name__ == "__main__":
    unittest.main()
