//! Names a cluster on the command line: by its file, or by just its bucket.

use crate::config::sources::{Overlap, Sources, fill};
use crate::config::{self, Loaded};
use crate::input;
use anyhow::{Context, anyhow, ensure};
use clap::Args;
use serde_json::json;
use std::path::{Path, PathBuf};

/// That of `netsy etcd` without `--initial-cluster-token`.
const CLUSTER_ID: &str = "etcd-cluster";

#[derive(Args)]
pub struct ClusterArgs {
    /// The cluster's JSONC file, or just its bucket: an s3://, gs://, az:// or file:// URL. Defaults to NETSY_STORAGE_URL.
    #[arg(long, env = "NETSY_CONFIG", value_name = "FILE|URL")]
    pub config: Option<PathBuf>,
    /// The cluster's name, if there is no file [default: etcd-cluster].
    #[arg(long, value_name = "NAME")]
    pub cluster_id: Option<String>,
}

impl ClusterArgs {
    /// With `--to` in place of `--config`. It may also be a directory, which need not exist yet.
    pub fn with_target(&self, to: &Path) -> anyhow::Result<Self> {
        let from_variable = std::env::var_os("NETSY_CONFIG").map(PathBuf::from);
        ensure!(
            self.config.is_none() || self.config == from_variable,
            "--to and --config both name the target: pass one"
        );
        let mut config = to.to_owned();
        if to.is_dir() || (!to.exists() && as_url(to).is_none()) {
            // Refuses a mistyped URL or cluster file.
            super::backup::location::parse(&to.to_string_lossy())?;
            let directory = std::path::absolute(to).with_context(|| format!("--to {}", to.display()))?;
            config = format!("file://{}", directory.to_str().context("--to is not valid UTF-8: rename it")?).into();
        }
        Ok(Self { config: Some(config), cluster_id: self.cluster_id.clone() })
    }

    /// With a URL, every other setting has its default.
    pub fn load(&self) -> anyhow::Result<Loaded> {
        if let Some(loaded) = self.merged()? {
            return Ok(loaded);
        }
        let mut loaded = self.read()?;
        if let (Some(given), Some(url)) = (&self.config, std::env::var_os("NETSY_STORAGE_URL"))
            && given.as_os_str() != url.as_os_str()
        {
            let warning = "NETSY_STORAGE_URL has no effect, because --config or NETSY_CONFIG names the bucket";
            loaded.warnings.push(format!("{warning}: unset one of them"));
        }
        Ok(loaded)
    }

    /// `None` unless a file leaves the bucket to `NETSY_STORAGE_URL`.
    fn merged(&self) -> anyhow::Result<Option<Loaded>> {
        let cluster_file = self.config.clone().filter(|value| as_url(value).is_none());
        let sources = Sources { storage_url: std::env::var("NETSY_STORAGE_URL").ok(), cluster_file };
        if sources.storage_url.is_none() || sources.cluster_file.is_none() {
            return Ok(None);
        }
        let mut warnings = vec![];
        let mut merged = sources.merge(Overlap::FileWins, &mut warnings)?;
        if !merged.uses_url {
            return Ok(None);
        }
        ensure!(
            self.cluster_id.is_none() || merged.settings["cluster_id"].is_null(),
            "--cluster-id and cluster_id in the file both name the cluster: remove one"
        );
        fill(&mut merged.settings, json!({ "cluster_id": self.cluster_id.as_deref().unwrap_or(CLUSTER_ID) }));
        let mut loaded = sources.load(&merged.settings)?;
        loaded.warnings.extend(warnings);
        Ok(Some(loaded))
    }

    fn read(&self) -> anyhow::Result<Loaded> {
        let (what, url) = match &self.config {
            None => {
                let url = std::env::var("NETSY_STORAGE_URL");
                (
                    "NETSY_STORAGE_URL",
                    url.ok().context("no cluster is named: pass --config with a file or a bucket's URL")?,
                )
            }
            Some(value) => match as_url(value) {
                Some(url) => ("--config", url.to_owned()),
                None => {
                    ensure!(
                        self.cluster_id.is_none(),
                        "--cluster-id applies only to a URL: set cluster_id in the file"
                    );
                    return config::load(value).map_err(|problems| anyhow!(problems));
                }
            },
        };
        let storage = config::storage_url::location(what, input::trim(&url))?;
        let settings = json!({ "cluster_id": self.cluster_id.as_deref().unwrap_or(CLUSTER_ID), "storage": storage });
        config::parse(&settings.to_string())
            .map_err(|problems| anyhow!("{what} or --cluster-id: {}", problems.join("; ")))
    }
}

/// The value of `--config`, if it is a bucket's URL and not a path.
pub fn as_url(value: &Path) -> Option<&str> {
    value.to_str().filter(|text| text.contains("://") && !value.exists())
}
