//! A key service, which is unreachable now and then. It shows the checks every data key.

use crate::world::{World, sleep};
use async_trait::async_trait;
use netsy_bucket::encryption::wrapping::{Failure, LocalKey, WrappingKey, Zeroizing};
use netsy_bucket::encryption::{KeySettings, Wrapping};
use netsy_bucket::format::DataKey;
use netsy_objects::layout::KeyId;
use std::sync::Arc;

struct KeyService {
    world: Arc<World>,
    key: LocalKey,
}

/// The settings of every process of the run.
pub(crate) fn settings(world: &Arc<World>) -> KeySettings {
    let service: Arc<dyn WrappingKey> = Arc::new(KeyService { world: world.clone(), key: LocalKey::new([1; 32]) });
    KeySettings { wrapping_keys: vec![service], required: false }
}

impl KeyService {
    async fn respond(&self) -> Result<(), Failure> {
        sleep(self.world.between((5, 50))).await;
        if self.world.now() < *self.world.key_service_down_until.lock() && !self.world.clients.lock().calm {
            self.world.journal.count("key service unreachable");
            return Err(Failure::unavailable("no response"));
        }
        Ok(())
    }
}

#[async_trait]
impl WrappingKey for KeyService {
    fn name(&self) -> &str {
        self.key.name()
    }

    async fn wrap(&self, id: KeyId, secret: &[u8; 32]) -> Result<Wrapping, Failure> {
        self.respond().await?;
        if let Some(checks) = &mut self.world.store.lock().checks {
            checks.keys.add(DataKey::new(*secret));
        }
        self.key.wrap(id, secret).await
    }

    async fn unwrap(&self, id: KeyId, wrapping: &Wrapping) -> Result<Zeroizing<Vec<u8>>, Failure> {
        self.respond().await?;
        self.key.unwrap(id, wrapping).await
    }
}
