//! `netsy inspect`: prints a file in any of netsy's formats.

use super::secrets::Secrets;
use super::source::location;
use super::terminal::quoted;
use anyhow::{Context, anyhow, bail};
use clap::Args;
use netsy_bucket::encryption::{Keyring, key_id_of};
use netsy_bucket::format::{DataKey, FILE_BYTES_MAX};
use netsy_bucket::inspect::{InspectFormat, inspect_with};
use netsy_objects::layout::KeyId;
use netsy_objects::{BucketConfig, layout};
use std::fs::File;
use std::io::{Read, Write};
use std::sync::Arc;

/// The magic header of an SQLite database.
const SQLITE: &[u8] = b"SQLite format 3\0";

#[derive(Args)]
pub struct InspectArgs {
    /// A path, or an object URL: s3://bucket/key, gs://bucket/key, az://container/key, file:///path.
    file: String,
    /// Print JSON Lines instead of text.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    secrets: Secrets,
}

pub fn run(args: InspectArgs) -> anyhow::Result<()> {
    let bytes = match args.file.split_once("://") {
        None => read_path(&args.file)?,
        Some(("file", path)) => read_path(path)?,
        Some((scheme, rest)) => read_object(&args.file, scheme, rest)?,
    };
    let bytes = bytes.into();
    let key = key_id_of(&bytes).map(|id| data_key(&args.file, id)).transpose()?.flatten();
    let format = if args.json { InspectFormat::JsonLines } else { InspectFormat::Text };
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    let hides = |key: &[u8], value: &[u8]| args.secrets.hides(key, value);
    let found = inspect_with(&args.file, &bytes, key.as_deref(), &hides, format, &mut out)
        .and_then(|found| out.flush().map(|()| found));
    match found {
        Ok(found) if found.faults.is_empty() => Ok(()),
        Ok(found) => bail!("{} ({}) failed verification: {}", args.file, found.kind, found.faults.join("; ")),
        // The reader, such as `head`, has closed the pipe.
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
        Err(e) => Err(e).context("writing the output"),
    }
}

/// Reads the key from the bucket that `file` is in. `None` if no wrapping key is configured.
fn data_key(file: &str, id: KeyId) -> anyhow::Result<Option<Arc<DataKey>>> {
    let settings = crate::config::encryption::from_environment()?;
    if settings.is_empty() {
        return Ok(None);
    }
    let path = location::local_path(file).map(std::path::absolute).transpose()?;
    let file = path.map_or_else(|| file.to_owned(), |path| path.display().to_string());
    let bucket = layout::location_of(&file).with_context(|| {
        format!("{file} needs data key {id}, and is not in a bucket: inspect it there, or unset NETSY_ENCRYPTION_KEYS")
    })?;
    let location = location::parse(bucket)?;
    let runtime = tokio::runtime::Runtime::new().context("starting the runtime")?;
    runtime.block_on(async {
        Ok(Some(Keyring::new(settings, location.open_read_only().await?.plain().clone()).key(id).await?))
    })
}

fn read_path(path: &str) -> anyhow::Result<Vec<u8>> {
    let mut file = File::open(path).with_context(|| format!("{path}: give a file or an object URL"))?;
    let failed = || path.to_string();
    let size = file.metadata().with_context(failed)?.len();
    let mut bytes = vec![];
    Read::by_ref(&mut file).take(SQLITE.len() as u64).read_to_end(&mut bytes).with_context(failed)?;
    if bytes == SQLITE {
        bail!(
            "{path} is an SQLite database, as each node has one: read it with `sqlite3 -readonly {}` \
             (docs/internals/local-database.md)",
            quoted(path)
        );
    }
    if size > FILE_BYTES_MAX {
        bail!("{path} has {size} bytes: none of the files in a bucket is that large");
    }
    file.read_to_end(&mut bytes).with_context(failed)?;
    Ok(bytes)
}

fn read_object(url: &str, scheme: &str, rest: &str) -> anyhow::Result<Vec<u8>> {
    let Some(provider) = crate::config::cloud_provider(scheme) else {
        bail!("{url}: unknown scheme {scheme:?}: use s3, gs, az or file")
    };
    let (bucket, key) = rest
        .split_once('/')
        .filter(|(b, k)| !b.is_empty() && !k.is_empty())
        .ok_or_else(|| anyhow!("{url}: write {scheme}://bucket/key"))?;
    // The endpoint, credentials and permission to use plain HTTP come from the provider's usual environment variables.
    let mut storage = BucketConfig::new(provider);
    storage.bucket = bucket.to_string();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")?;
    runtime.block_on(async {
        let buckets = netsy_objects::open(&storage).await?;
        let object = buckets.data.get(key).await?;
        object.map(|o| o.bytes.to_vec()).ok_or_else(|| anyhow!("{url}: there is no such object"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nodes_database_is_distinguished_from_a_damaged_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("db.sqlite3");
        let name = path.to_str().expect("a path of text");
        std::fs::write(&path, [SQLITE, b"pages"].concat()).expect("a file");
        let refused = read_path(name).expect_err("a database").to_string();
        assert!(refused.contains("sqlite3 -readonly"), "{refused}");
        let other = [b"netsy".repeat(9), vec![0]].concat();
        std::fs::write(&path, &other).expect("a file");
        assert_eq!(read_path(name).expect("its bytes"), other);
    }
}
