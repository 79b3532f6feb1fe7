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
    ("pub trait T {}", "pub trait T { fn f<A>(&self) {} }", "dyn "),
]

COMPATIBLE = [
    ("pub fn f(a: u8) {}", "pub const fn f(b: u8) {} pub fn g() {}"),
    ("#[doc(hidden)] pub fn f() {}", ""),
    ("pub struct S { pub a: u8, b: u8 }", "#[derive(Clone)] pub struct S { pub a: u8, pub c: u8, d: u16 }"),
    ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
    ("pub trait T { fn f(&self); }", "pub trait T { fn f(&self) {} fn g(&self) {} }"),
    ("pub struct S; pub fn f(_: S) {}", "pub mod a { pub struct R; } pub use a::R as S; pub fn f(_: a::R) {}"),
]


def compare(cases: list[tuple[str, ...]]) -> tuple[int, list[str]]:
    """Puts each case into a module of its own, so that rustdoc runs once per side."""
    with tempfile.TemporaryDirectory() as directory:
        sides = [f"{directory}/old", f"{directory}/new"]
        for side, output in enumerate(sides):
            source = "".join(f"pub mod case{number} {{ {case[side]} }}" for number, case in enumerate(cases))
            rustdoc = [str(HERE / "rustdoc"), "-", "--edition=2024", "--crate-name=c", "-o", output]
            subprocess.run(rustdoc, input=source, text=True, check=True)
        command = [sys.executable, "-B", str(HERE / "compare.py"), *sides]
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    return result.returncode, result.stdout.splitlines()


class Compare(unittest.TestCase):
    def test_each_break_is_reported_once(self) -> None:
        status, lines = compare(list(BREAKS))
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
            with self.subTest(moved=moved), tempfile.TemporaryDirectory() as directory:
                old, new, library = f"{directory}/old", f"{directory}/new", f"{directory}/libd.rmeta"
                rustdoc = str(HERE / "rustdoc")
                for tool, source in [
                    ([rustdoc, "--crate-name=c", "-o", old], module + user),
                    (["rustc", "--crate-name=d", "--crate-type=lib", "--emit=metadata", "-o", library], moved),
                    ([rustdoc, "--crate-name=d", "-o", new], moved),
                    ([rustdoc, "--crate-name=c", f"--extern=d={library}", "-o", new], "pub use d::m;" + user),
                ]:
                    subprocess.run([*tool, "-", "--edition=2024"], input=source, text=True, check=True)
                command = [sys.executable, "-B", str(HERE / "compare.py"), old, new]
                result = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
                self.assertEqual(result.returncode, expected, result.stdout)
                self.assertEqual("c::m::S::f: was removed" in result.stdout, bool(expected), result.stdout)


if __name__ == "__main__":
    unittest.main()
