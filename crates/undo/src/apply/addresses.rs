//! Allocates the addresses and node ports of a plan's Services, so that the API server does not give them out again.

use super::Prepared;
use super::cluster::Cluster;
use super::error::Result;
use super::keys::update;
use crate::kubernetes::SERVICES;
use crate::kubernetes::addresses::{Address, BITMAPS, with_allocated};
use netsy_api::mvccpb::KeyValue;
use std::collections::BTreeSet;

/// The API server frees an allocation by itself if no Service comes to use it.
pub(super) async fn allocate(cluster: &impl Cluster, prepared: &Prepared) -> Result<()> {
    let Prepared { plan, values, .. } = prepared;
    let services = plan.steps.iter().filter(|step| plan.layout.resource(&step.key) == SERVICES);

    let mut addresses = BTreeSet::new();
    for wanted in services.filter_map(|step| step.wanted) {
        addresses.extend(Address::all_of(&values.get(&wanted)?));
    }
    if addresses.is_empty() {
        return Ok(());
    }

    let edit = |bitmap: &KeyValue| Ok(with_allocated(&bitmap.value, &addresses).filter(|new| *new != bitmap.value));
    for name in BITMAPS {
        update(cluster, &plan.layout.key("ranges", name), edit).await?;
    }
    Ok(())
}
