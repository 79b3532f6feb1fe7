//! Names a cluster on the command line: by its file, or by just its bucket.

use super::source::location;
use crate::command::etcd;
use crate::config::sources::{CLUSTER_ID, Overlap, Sources};
use crate::config::{self, Loaded};
use crate::input;
use anyhow::{Context, anyhow, ensure};
use clap::Args;
use netsy_objects::Variables;
use serde_json::json;
use std::path::{Path, PathBuf};

#[derive(Args, Clone)]
pub struct ClusterArgs {
    /// The cluster's JSONC file, or just its bucket: an s3://, gs://, az:// or file:// URL. Defaults to NETSY_STORAGE_URL.
    #[arg(long, env = "NETSY_CONFIG", value_name = "FILE|URL")]
    pub config: Option<PathBuf>,
    /// The cluster's name, if there is no file [default: etcd-cluster].
    #[arg(long, value_name = "NAME")]
    pub cluster_id: Option<String>,
}

/// The settings of a cluster that a restore creates.
pub struct NewCluster {
    pub loaded: Loaded,
    /// A flag or the file has chosen the name. Otherwise `loaded` has the default name.
    pub is_named: bool,
    /// Otherwise only a URL or a directory was given.
    pub has_file: bool,
}

impl ClusterArgs {
    /// The value of `--config`, unless it is that of the variable.
    fn config_flag(&self) -> Option<PathBuf> {
        self.config
            .clone()
            .filter(|config| std::env::var_os("NETSY_CONFIG").is_none_or(|own| own != config.as_os_str()))
    }

    /// As `netsy server` finds its cluster. With a URL, every other setting has its default.
    pub fn load(&self) -> anyhow::Result<Loaded> {
        let storage_url = std::env::var("NETSY_STORAGE_URL").ok();
        self.load_from(&Sources { storage_url, cluster_file: self.config.clone() }, Overlap::FileWins)
    }

    /// The cluster that a restore creates: in `to`, or else where a node in the same environment finds its cluster, whether
    /// that is `netsy server` or `netsy etcd`.
    pub fn load_target(&self, to: Option<&Path>) -> anyhow::Result<NewCluster> {
        let (mut sources, overlap) = match to {
            Some(to) => (self.sources_of_target(to)?, Overlap::FileWins),
            None => environment(self.config_flag())?,
        };
        let file = sources.cluster_file.clone().filter(|file| as_url(file).is_none());
        let merged = file.as_ref().map(|_| sources.merge(overlap, &mut vec![])).transpose()?;
        let is_named_in_file = merged.as_ref().is_some_and(|merged| !merged.settings["cluster_id"].is_null());
        let uses_url = merged.is_some_and(|merged| merged.uses_url);

        // The variable may well name the bucket that was lost.
        if to.is_some() && !uses_url {
            sources.storage_url = None;
        }

        let mut loaded = match &file {
            Some(file) if !is_named_in_file && !uses_url => {
                location::load_with_default_id(file, self.cluster_id.as_deref().unwrap_or(CLUSTER_ID))?
            }
            _ => self.load_from(&sources, overlap)?,
        };
        loaded.use_variables(Variables::of_target());
        Ok(NewCluster { loaded, is_named: is_named_in_file || self.cluster_id.is_some(), has_file: file.is_some() })
    }

    /// With `--to` in place of `--config`. It may also be a directory, which need not exist yet.
    fn sources_of_target(&self, to: &Path) -> anyhow::Result<Sources> {
        ensure!(self.config_flag().is_none(), "--to and --config both name the target: pass one");
        let mut config = to.to_owned();
        if to.is_dir() || (!to.exists() && as_url(to).is_none()) {
            // Refuses a mistyped URL or cluster file.
            location::parse(&to.to_string_lossy())?;
            let directory = std::path::absolute(to).with_context(|| format!("--to {}", to.display()))?;
            config = format!("file://{}", directory.to_str().context("--to is not valid UTF-8: rename it")?).into();
        }
        Ok(Sources { storage_url: std::env::var("NETSY_STORAGE_URL").ok(), cluster_file: Some(config) })
    }

    fn load_from(&self, sources: &Sources, overlap: Overlap) -> anyhow::Result<Loaded> {
        if sources.cluster_file.as_deref().is_some_and(|file| as_url(file).is_none())
            && sources.storage_url.is_some()
            && let Some(loaded) = sources.merged(overlap, self.cluster_id.as_deref())?
        {
            return Ok(loaded);
        }
        let mut loaded = self.read(sources)?;
        if let (Some(given), Some(url)) = (&sources.cluster_file, &sources.storage_url)
            && given.as_os_str() != url.as_str()
        {
            let warning = "NETSY_STORAGE_URL has no effect, because --config or NETSY_CONFIG names the bucket";
            loaded.warnings.push(format!("{warning}: unset one of them"));
        }
        Ok(loaded)
    }

    fn read(&self, sources: &Sources) -> anyhow::Result<Loaded> {
        let (setting, url) = match &sources.cluster_file {
            None => ("NETSY_STORAGE_URL", sources.storage_url.as_deref()),
            Some(value) if let Some(url) = as_url(value) => ("--config", Some(url)),
            Some(file) => {
                ensure!(self.cluster_id.is_none(), "--cluster-id applies only to a URL: set cluster_id in the file");
                return config::load(file).map_err(|problems| anyhow!(problems));
            }
        };
        let url = url.context("no cluster is named: pass --config with a file or a bucket's URL")?;

        let storage = config::storage_url::location(setting, input::trim(url))?;
        let settings = json!({ "cluster_id": self.cluster_id.as_deref().unwrap_or(CLUSTER_ID), "storage": storage });
        config::parse(&settings.to_string())
            .map_err(|problems| anyhow!("{setting} or --cluster-id: {}", problems.join("; ")))
    }
}

/// What a node in this environment reads, and how it merges that. `config_flag` replaces `NETSY_CONFIG`.
pub fn environment(config_flag: Option<PathBuf>) -> anyhow::Result<(Sources, Overlap)> {
    let mut sources = etcd::sources()?;
    let is_member = config_flag.is_none() && std::env::var_os("NETSY_NODE_ID").is_none();
    sources.cluster_file = config_flag.or(sources.cluster_file);
    if let (Some(url), Some(other)) = (&sources.storage_url, sources.cluster_file.as_deref().and_then(as_url)) {
        ensure!(!is_member || url == other, "NETSY_STORAGE_URL and NETSY_CONFIG are different URLs: unset one");
    }
    Ok((sources, if is_member { Overlap::Merge } else { Overlap::FileWins }))
}

/// The value of `--config`, if it is a bucket's URL and not a path.
pub fn as_url(value: &Path) -> Option<&str> {
    value.to_str().filter(|text| text.contains("://") && !value.exists())
}
