//! Writes a command for the operator to copy. It is printable ASCII, whatever the keys are.

use crate::command::backup::source::SourceArgs;
use netsy_api::ids::Revision;
use netsy_backup::undo::{Layout, Scope, Subject};

/// One word for a shell. Bytes other than printable ASCII need `$'…'`, which bash, zsh and ksh read.
fn quoted(word: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/.-_:".contains(byte);
    let text = String::from_utf8_lossy(word);
    if !word.is_empty() && word.iter().all(is_plain) {
        return text.into_owned();
    }
    if word.iter().all(|byte| (b' '..=b'~').contains(byte)) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut escaped = String::new();
    for byte in word {
        if is_plain(byte) {
            escaped.push(char::from(*byte));
        } else {
            escaped += &format!("\\{byte:03o}");
        }
    }
    format!("$'{escaped}'")
}

/// With `=`, a value that starts with a dash does not pass for a flag.
fn flag(name: &str, value: &[u8]) -> String {
    format!("{name}={}", quoted(value))
}

/// The flags that name the same bucket and nodes. They have no password.
pub fn source_flags(source: &SourceArgs) -> String {
    let node = source.node.as_options();
    match source.given_flag() {
        Some((name, value)) => format!("{} {node}", flag(name, value.as_encoded_bytes())),
        None => node,
    }
}

/// A revert of the scope, unless `undelete` is given. `None` for a zero byte, which no argument can have.
pub fn command(
    scope: &Scope,
    undelete: Option<&Subject>,
    to: Revision,
    etcd_prefix: &str,
    source_flags: &str,
) -> Option<String> {
    if scope.bytes().contains(&0) {
        return None;
    }
    let verb = if undelete.is_some() { "undelete" } else { "revert" };
    let mut words: Vec<String> = vec![format!("netsy {verb} --to={to}"), source_flags.to_owned()];
    if etcd_prefix != Layout::DEFAULT_PREFIX {
        words.push(flag("--etcd-prefix", etcd_prefix.as_bytes()));
    }
    match (undelete, scope) {
        (Some(request), _) if request.selection.scopes.is_empty() => {
            words.extend(request.namespaces.iter().map(|name| flag("--namespace", name.as_bytes())));
            words.extend(request.crds.iter().map(|name| flag("--crd", name.as_bytes())));
        }
        (_, Scope::Prefix(prefix)) => words.push(flag("--prefix", prefix)),
        (_, Scope::Key(key)) => words.push(format!("-- {}", quoted(key))),
    }
    Some(words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_back_every_quoted_word() {
        let mut words: Vec<Vec<u8>> = vec![vec![], b"$(echo a) `echo b` {c,d} $HOME".to_vec()];
        for byte in 1..=u8::MAX {
            words.extend([vec![byte], vec![b'\'', byte, b'7', b'\\'], vec![0xff, byte, b'7', b'\n']]);
        }
        let line = words.iter().map(|word| quoted(word)).collect::<Vec<String>>().join(" ");
        assert!(line.bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        let script = format!("printf '%s\\0' {line}");
        let output = std::process::Command::new("bash").env("LC_ALL", "C").arg("-c").arg(script).output().unwrap();
        words.push(vec![]);
        assert_eq!(output.stdout, words.join(&0_u8));
    }

    #[test]
    fn no_key_passes_for_a_flag_or_is_cut_short() {
        let revert = |scope: Scope| command(&scope, None, Revision(7), "/k", "--bucket=b");
        let start = "netsy revert --to=7 --bucket=b --etcd-prefix=/k";
        assert_eq!(revert(Scope::Key(b"--yes".to_vec())), Some(format!("{start} -- --yes")));
        assert_eq!(revert(Scope::Prefix(vec![])), Some(format!("{start} --prefix=''")));
        assert_eq!(revert(Scope::Prefix(b"a\0b".to_vec())), None);
    }
}
