//! The running cluster, as the planners see it.

use super::UndoPlan;
use super::hazards::Hazards;
use super::planner::Planner;
use super::review::Review;
use crate::kubernetes::selection::Selection;
use netsy_api::etcdserverpb::ResponseHeader;
use netsy_api::ids::LeaseId;
use netsy_api::mvccpb::KeyValue;
use netsy_backup::Values;
use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

/// The current keys and leases.
#[expect(async_fn_in_trait, reason = "no caller moves the future to another thread")]
pub trait CurrentState {
    type Error: From<netsy_backup::Error> + From<io::Error>;

    /// Visits each key of the scopes once, and goes on to the next scope once `visit` breaks. Returns the header of the
    /// last response.
    async fn each_key(
        &self,
        scopes: &Selection,
        visit: impl FnMut(&KeyValue) -> ControlFlow<()>,
    ) -> Result<ResponseHeader, Self::Error>;

    /// Those of the leases that no longer exist.
    async fn ended_leases(&self, leases: BTreeSet<LeaseId>) -> Result<BTreeSet<LeaseId>, Self::Error>;
}

/// A plan with all that is needed to explain it and to write it.
pub struct Planned {
    pub plan: UndoPlan,
    pub values: Values,
    pub review: Review,
}

/// Gives the planner the keys in the scopes for which `observe` returns true. Its earlier state must have only such keys.
pub(crate) async fn compare<C: CurrentState>(
    cluster: &C,
    scopes: &Selection,
    mut planner: Planner,
    mut observe: impl FnMut(&KeyValue) -> bool,
) -> Result<UndoPlan, C::Error> {
    let mut compared = Ok(());
    let visit = |current: &KeyValue| {
        if compared.is_ok() && observe(current) {
            compared = planner.compare(current);
        }
        if compared.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let header = cluster.each_key(scopes, visit).await?;
    compared?;

    let ended = cluster.ended_leases(planner.leases()).await?;
    Ok(planner.finish(&header, &ended)?)
}

/// Skips the steps that would harm Kubernetes' live objects, and adds the hazards that remain to the review.
pub(crate) async fn avoid_hazards<C: CurrentState>(
    cluster: &C,
    plan: &mut UndoPlan,
    values: &Values,
    review: &mut Review,
) -> Result<(), C::Error> {
    let layout = plan.layout.clone();
    let mut hazards = Hazards::new(plan, values, &layout)?;
    let scopes = hazards.scopes();
    if !scopes.scopes.is_empty() {
        cluster.each_key(&scopes, |current| hazards.observe(current)).await?;
    }

    review.unchecked.extend(hazards.unchecked_services());
    review.hazards = hazards.finish(plan);
    Ok(())
}
