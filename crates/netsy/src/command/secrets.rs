//! Decides which values no command prints, in any format.

use super::output::base64;
use clap::Args;
use netsy_api::mvccpb::KeyValue;
use serde_json::{Value, json};

#[derive(Args, Clone, Copy, Default)]
pub struct Secrets {
    /// Show the data of Kubernetes Secrets.
    #[arg(long)]
    pub show_secrets: bool,
}

impl Secrets {
    pub fn hides(self, key: &[u8], value: &[u8]) -> bool {
        !self.show_secrets && netsy_undo::is_secret(key, value)
    }

    /// With the field names and encoding of `etcdctl -w json`. A hidden value is `null`, so that no script takes it for
    /// an empty one.
    pub fn json(self, kv: &KeyValue) -> Value {
        let mut object = json!({
            "key": base64(&kv.key),
            "create_revision": kv.create_revision,
            "mod_revision": kv.mod_revision,
            "version": kv.version,
            "value": base64(&kv.value),
            "lease": kv.lease,
        });

        let is_delete = kv.version == 0;
        if !is_delete && self.hides(&kv.key, &kv.value) {
            object["value"] = Value::Null;
            object["is_hidden"] = true.into();
        }
        object
    }
}
