//! Deliberately broken variants of the rules, for the simulator to catch.
//!
//! To add one, list it below. Then put its switch in a short function that decides only that rule: after the real rule
//! if the function is one expression, otherwise in an early return above it. Here that function takes the active mutant
//! as an argument and tests it with `is_mutant!`; the other crates use `netsy_runtime::simulation::is_mutant`. The code
//! that does the work calls the function, and has no switch. A test in `testing/sim` checks that.

/// `is_mutant!(active, Name)`: whether the `Option<Mutant>` is the mutant of that name. Always false without the
/// feature.
macro_rules! is_mutant {
    ($active:expr, $name:ident) => {{
        #[cfg(feature = "mutants")]
        {
            $active == Some($crate::mutant::Mutant::$name)
        }
        #[cfg(not(feature = "mutants"))]
        {
            $crate::mutant::is_none($active, stringify!($name))
        }
    }};
}
pub(crate) use is_mutant;

/// Without the feature there are no mutants, so an `Option<Mutant>` is always `None` and takes no space.
#[cfg(not(feature = "mutants"))]
#[derive(Clone, Copy, Debug)]
pub enum Mutant {
    /// Breaks no rule. It lets a unit test show that the invariants are not checked under a mutant.
    #[cfg(test)]
    NoSeal,
}

/// Always false. The name argument keeps clippy from flagging a condition on two mutants as a duplicate.
#[cfg(not(feature = "mutants"))]
#[inline(always)]
pub(crate) const fn is_none(_active: Option<Mutant>, _name: &str) -> bool {
    false
}

#[cfg(feature = "mutants")]
macro_rules! mutants {
    ($($name:ident $text:literal;)*) => {
        /// A deliberately broken variant of one rule.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mutant {
            $(#[doc = $text] $name,)*
        }

        impl Mutant {
            /// Every mutant, with its name and description.
            pub const ALL: &[(Mutant, &str, &str)] = &[$((Mutant::$name, stringify!($name), $text),)*];

            /// The mutant of this name.
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.iter().find(|(_, known, _)| *known == name).map(|(mutant, ..)| *mutant)
            }
        }
    };
}

#[cfg(feature = "mutants")]
mutants! {
    ResumeTerm "R1: a restarted process resumes the term the manifest gives its node";
    ActsUnread "R1: a process acts in a term that another node reported, using its cached manifest";
    PromiseNotDurable "R2: a promise is not persisted";
    PromiseBeforeSync "R2: a promise reports the durable log while entries accepted earlier are still being synced, and those entries count later";
    PromiseOnce "R2: a term that was promised is not promised again, although the response may have been lost";
    AcceptBelowPromise "R2: entries are accepted below the promise";
    ConfirmBelowPromise "R2: reads are confirmed below the promise";
    PrimaryIgnoresOwnPromise "R2: the Primary's own promise does not stop its own appends";
    AdoptWithoutPromise "R2: adopting chunks of a term does not raise the promise";
    SkipOnConflict "R3: after a conflict, the upload tries the next sequence number";
    CleanedUpDeposes "R3: a Primary-elect steps down if the chunk that took its seal's sequence number has been garbage-collected";
    NoSeal "R4: a new Primary writes no seal";
    NoCheckAfterSeal "R4: a new Primary does not list the object log again after sealing";
    SealAfterHigherTerm "R4: a chunk of a higher term is adopted like any other";
    SnapshotWithoutTerm "R4: a snapshot does not report the term of the last chunk it covers";
    NoTailUpload "R4: the tail is not uploaded before serving";
    NoTailNoTermCheck "R4 and R5: the tail is not uploaded, and entries of earlier terms commit by counting copies";
    ReadBeforeReady "R9: a new Primary serves reads before it has sealed and uploaded its tail";
    ServeBeforeSeal "R4 and R7: followers are served before the seal";
    CommitQuorumMinusOne "R5: an entry commits with one copy fewer than the quorum";
    PrimaryAlwaysCounts "R5: the Primary's own copy counts although it is not a voter";
    AckBeforeSync "R5: a replica sends a receipt before the entry is durable";
    IgnoreIncarnation "R11: incarnations are not checked";
    ElectionQuorumMinusOne "R6: an election succeeds with one promise fewer than the quorum";
    NobodyElects "R6: an election requires a voter's promise even if there are no voters";
    HalfElectionLeft "section 4: a Primary that promised a higher term does not request that the election be completed";
    SealRaceUntold "section 4: a Primary-elect that loses the race for its seal does not notify the previous Primary";
    HigherTermUnheeded "section 4: a Primary that learns of a higher term continues to create chunks";
    StoreLossKept "section 4: a Primary that cannot reach object storage does not request a leadership transfer";
    PickAnyPromiser "R6: an election picks any node that promised, regardless of its log";
    PickByIndexOnly "R6: candidates are compared by last index only";
    BlindManifestWrite "R6: the manifest is written unconditionally";
    BlindFirstManifest "R1: the first manifest is written although one exists";
    ElectionWritesQuorum "R6: an election also writes the quorum from the Elector's own configuration";
    ReconcileAlwaysTruncates "R7: a node always deletes its entries past the common prefix";
    OldMessageTruncates "R7: a delayed message deletes entries of the Primary's own term";
    CommitUnverified "R8: the commit index is applied to entries not verified with the Primary";
    ReplicaAheadOfPrimary "R8: a replica applies the entries that it loads from the object log";
    NoReadCheck "R9: reads are served without leadership confirmation";
    RoundServesLaterReads "R9: a confirmation round serves reads that arrived after it was sent";
    ConfirmQuorumMinusOne "R9: a read is served with one confirmation fewer than the quorum";
    JointReadsOldOnly "R9: only the old voters confirm reads during a joint change";
    NoLeaseWait "R9: a new Primary does not wait for old read leases to expire";
    LeaseWaitForWritesOnly "R9: the wait for old read leases blocks only writes";
    LeaseDuringChange "R9: the read lease is used while a change is undecided";
    LeaseFromAnswer "R9: the read lease starts when the response arrives, not when the manifest read was sent";
    SameNodeSkipsLeaseWait "R9: a Primary skips the lease wait if its predecessor ran on the same node, although the predecessor may never have waited";
    LeaseWaitByOwnSetting "R9: a new Primary waits for its own read_lease, although its predecessor's was longer";
    NoJoint "R10: the new rule applies immediately, without joint consensus";
    ChangeBeforeReady "R10: voters are changed before R4 is finished, considering only committed entries";
    ChangeSkipsCatchUp "R10: step 2 (catch-up) is skipped";
    QuorumChangeUnchecked "R10: step 2 (catch-up) is skipped if only the quorum changes";
    OldManifestMeansFailed "R10: a swap counts as failed if a read still returns the old manifest";
    StaticQuorumUnbounded "section 2: with a static quorum every replica may vote";
    AbaEtag "R1: the manifest's contents may repeat";
    GcNewest "section 6: garbage collection may delete the newest chunk";
    SealsDeleted "section 6: seals are deleted like chunks";
    SnapshotPastObjectLog "section 6: a snapshot covers entries that are not in the object log";
    OverwriteChunks "R3: chunks are overwritten";
    ForgetBootCounter "R11: a database whose boot counter is behind its registration stays in use";
    ReleasedLeaseUsed "R9: a permanently released read lease is used again while the manifest still records the release";
    ReadsUnverified "R9 and R12: a replica serves reads from its applied state without having verified its log with the Primary in that Primary's term";
    HaltOnRecovered "R12: a node halts if its log has entries that a recovery discarded";
    GivenUpComesBack "R12: a node is elected because of entries that a recovery discarded, and keeps them";
    KeptForgotten "R12: a node that lacks the log kept by a recovery is elected before the node with that log has served";
    HaltUnlearned "R12: a node whose log conflicts with the object log halts before it has read whether a recovery discarded those entries";
    UnprovenAnswers "R9, driver: the response to a request that created no entry is sent without leadership confirmation";
    CommitBeforeProves "R9, driver: the commit of an entry that predates a request counts as leadership confirmation for it";
    ProofAlone "R8 and R9, driver: a response that depends on uncommitted entries is sent as soon as leadership is confirmed";
    ReadsBeforeShown "R9, driver: a confirmed read is served before this node has applied its read index";
    ForwardAgain "R8, driver: a forwarded request that got no response is forwarded again";
    UploadAnswerOfAnyTerm "R3, driver: an upload's result is attributed to the chunk in flight, whichever chunk it belongs to";
    RaiseBootFirst "R11, driver: the stored boot counter is raised before it is compared";
    UnregisteredCounts "R11: a process that started without the bucket votes like a registered one";
    UnregisteredWitness "R11: an unregistered process that has no witnesses itself acts as a witness for another";
    WitnessesItself "R11: an unregistered process is one of its own witnesses";
    WitnessBelowPromise "R11: a voter that promised a later term acts as a witness";
    StampsStayForgotten "R11: a backup that gets a new stamp is not sent the stamps that it had witnessed";
    StampsIgnored "R11: an election counts a promise that lacks its voter's newest stamp";
    WitnessesSurviveChange "R10 and R11: a change of voters relies on receipts that only the old voters have witnessed";
    RowsGoBeforeLogged "section 6, driver: a compaction deletes rows that are not yet in the object log";
    DeadRowsGoBeforeLogged "section 6, driver: obsolete lease and compaction rows are deleted before their entries are in the object log";
    RowsOfNewestGo "section 6, driver: rows are deleted for a compaction that was applied after the check of what the object log covers";
    MergeUnchecked "section 6: chunks are merged into a segment without checking the chunk after it";
    RenewalLeavesNoEntry "R9, driver: a lease is renewed in a term that has no entry, so that an earlier Primary's expiry of it can still commit";
    ClockStopsAsleep "R9, driver: the lease clock stops while the machine is suspended";
    RecoverByTimer "R12: a timer starts a recovery without the lost voters";
    RecoveryKeepsEpoch "R12: a recovery takes the term after the manifest's, although lost voters may hold later ones";
    UploadsUncommitted "R15: a Primary that has delegated elections uploads uncommitted entries";
    DelegatesBeforeQuorum "R15: a Primary delegates before a commit quorum holds its log";
    DelegatesWithoutEntry "R15: a Primary delegates although its log has no entry of its own term";
    DelegatesDuringChange "R15: a Primary delegates while a change of the voters is unsettled";
    RevokesOneLess "R16: a revocation is complete with one voter too few";
    RevokeIgnoresPromise "R16: a voter that promised a later term acknowledges a revocation";
    RevocationForgotten "R16: an earlier delegation replaces a stored revocation";
    BucketElectionSkipsRevoke "R16: a Primary that the Elector chose does not revoke";
    ChangesWhileDelegated "R16: the voters change without a revocation";
    ManifestConfirmsReads "R16: the manifest confirms reads while elections are delegated";
    ElectionIgnoresRevoked "R17: a voter promises although it has stored a revocation";
    DelegationRevivesElection "R17: a voter promises a term that is not above that of its newest delegation";
    VotersElectWithQe "R17: the voters elect with the Elector's quorum";
    PromiseShared "R17: a voter promises one term to two elections by the voters";
    ElectorSharesTerms "R17: the Elector uses a term that the voters may use too";
    CountsEarlierTerms "R17: copies commit inherited entries before the no-op";
    LackingPrimaryLeads "R18: a Primary that the voters chose continues although the object log has entries that it lacks";
    AppliesBeforeTruncation "R8: a replica applies entries while its database still has those that they replace";
    UnstoredValuesEvicted "R8: a replica evicts the values of entries that it has applied but not stored";
    RequestConfirmsBelowPromise "R9: a voter's request counts as a confirmation although it has promised a later term";
    LearnerRequestConfirms "R9: the request of a node without a vote counts as a confirmation";
    LastPrimaryKeepsBacklog "R21: the last Primary empties the voters before its disk has its whole log";
    RollbackBeforeApply "race: a deposed Primary rolls its state back without first applying what was committed";
    DeposedSendsNewCommit "race: a deposed Primary sends entries of its own term with the commit index that it learned from its successor";
    CompactionDeletesFromSnapshot "race: a compaction of the previous state continues to delete rows after a snapshot has replaced the database";
    ApplyIgnoresInstall "race: the apply thread does not notice that a snapshot replaced the database during its read-back or state load";
    SnapshotAcrossInstall "race: a replica finishes writing a snapshot although another snapshot replaced its database meanwhile";
    LeasedReadBeforeApply "race: a Primary that needs no confirmation round reads without waiting until its commit index is applied";
    DurableAfterFailedCommit "race: the log thread continues after a failed commit, so a later operation reported as durable covers the lost entries";
    SealBeforeTruncate "race: a new Primary seals and starts uploading before the truncation of discarded entries has reached its database";
    ReadAcrossInstall "race: a range or read-only transaction continues in the new state when a snapshot is applied between two of its steps";
    OwnRegistrationLooksNewer "race: a starting node mistakes its own registration, marked as stopped meanwhile, for that of a later start";
    IgnoreClusterIdentity "R13: a database runs on the bucket of any cluster with its cluster's name";
    TakeOverLiveMember "R23: a starting process replaces the registration of a live one";
    FormWithoutMajority "R13: a new cluster forms without a majority of its listed members";
    DefaultPeerUrlWins "R13: a member that restarts without its initial flags advertises the default peer URL";
    IgnoreReach "R14: a Primary-elect seals an object log that ends before its known reach";
    RevokesUntested "R16: a Primary revokes although the bucket takes no writes";
    GapStopsSuccessor "R29: a Primary that the Elector chose gives up on a gap whose entries it has";
    ElectorBlocksResumedVoters "R21: an election whose swap is withheld keeps the voters of a resumed cluster from electing";
    DestinationIsStrange "R31: a member treats the bucket that its cluster has moved to as any other new location";
    ReplicasKeepRemovedMember "R26: a removed member disregards its tombstone while it is connected with a replica";
    OldBucketTrusted "R19: a node acts on a bucket that lacks the manifest that it knows";
    RefillsUnconfirmed "R28: a Primary refills the bucket without confirming that it still leads";
    ContinuesShortLog "R29: a Primary that the voters elected gives up on an object log that has lost its end";
    StartsUnasked "R20: a process starts without asking the members";
    ResumesAfterLaterTerm "R21: a cluster resumes from its disks although a member has served since it stopped";
    ResumesAfterEmptyDisks "R21: a cluster resumes from its disks although empty disks may have resumed it from the bucket";
    KeptVoteSkipsUpload "section 4: a Primary that stops with its vote leaves acknowledged writes to a successor that may never serve";
    WritesBeforeStatedDurability "R10: a Primary acknowledges writes before the cluster is as durable as a member has stated";
    ResumptionReusesRevisions "R32: a cluster that resumes without any of its disks does not bump the revision";
    ServesBeforeBump "R32: a Primary serves reads before its revision bump is committed";
    ReusedTermTrusted "R22: entries of two elections with the same term count as the same";
    OlderDiskAdmitted "R11: a peer is admitted without the bucket although its boot counter is behind the known one";
    AppliedIndexUncapped "R8, driver: a database marks entries as applied that it does not store yet";
    PartialListingLooksStopped "R23: a cluster counts as stopped when the bucket has lost its running nodes' registrations";
    EndpointIgnored "R28: a bucket of the same name at another endpoint counts as the node's own";
    NewPlaceUnchecked "R23: a process on another machine registers without hearing from the cluster, if its name is free";
    CopiesVouch "R23: the response of an unregistered node shows that the prefix has no other owner";
    LeaderlessElectorOwns "R23: an isolated Elector keeps the other voters from registering";
    RegistrationUnseatsVoter "R24: the registration of another database takes a voter's name";
    DamagedRegistrationStops "R24: a registration that cannot be decoded is an error";
    OlderDisksLead "R25: the voters' Primary serves although the object log has entries that it lacks";
    RegistrationOverridesList "R26: a registration in the bucket decides who is a member, whatever the log says";
    LostRegistrationStays "R27: nobody writes a lost registration again";
    ReturnedDatabaseStaysReplaced "R27: a registration outdates even later starts of a database that it has replaced";
    OnlyCopyQuarantined "R30: a superseded database is quarantined although the object log lacks entries that it has committed";
    MovesWithOneLess "R31: a move is complete with one voter too few";
    OldBucketElects "R31: a node promises a term to the Elector of a bucket that the cluster has left";
    OldBucketBreaksTie "R31: a Primary revokes through a bucket that the cluster has left";
    ElectionForgetsMove "R31: a voter promises a term to an election whose record lacks its move";
    OldBucketRefilled "R31: a Primary refills a bucket that the cluster has left";
    AnyClaimFilled "R31: a Primary fills a claimed bucket that is not the destination of a complete move";
    OutdatedClaimFollowed "R31: a Primary moves to a claim that a later move has made void";
    OldRegistrationRefuses "R31: a registration in the new bucket refuses a member that still has the old one";
    AnyNodeWritesFirstSnapshot "R31: a node writes the first snapshot of a move's destination at a chunk of the old bucket";
    LatestDepartedForgotten "R27: the Primary forgets the nodes that left last, instead of those that left first";
    LearnerElected "R33: a learner that awaits its promotion is elected where no voter's log is needed";
    LearnerKeepsLeadership "R33: a learner that was elected for its log gives itself a vote, and stays the Primary";
    UnfitWinnerNotAwaited "R33: an election picks a stopping or failed node although a fit one may still promise";
    OnlyVotersRelieve "R33: a Primary that cannot upload is replaced only by a voter, although any node could win";
    StalledTakeoverKept "R33: a Primary-elect whose seal or tail cannot be uploaded requests no election";
    FailedUploaderForgotten "R33: two nodes that cannot upload replace each other, although a third could lead";
    VotersGrowAroundDead "R10: a newcomer is added beside a silent voter, instead of in its place";
    RemovalKeepsVote "R26: a member's tombstone is committed although its vote could not be taken";
    CorruptManifestStops "R19: a corrupt manifest is an error, instead of counting as missing";
    StartsAsRemovedMember "R20: an empty disk trusts a registration although the members report that member as removed";
    DepartedNodeNeverReturns "R27: a departed node's registration is not read again although it has changed";
    CopiesMinStaysRaised "section 2: a copies_min that netsy has raised does not fall with the number of members";
    RequestsNeedOwnConnection "section 7: a node follows and forwards only over the connection that it has opened";
    HidesUnreconnectablePeer "status: a node does not report a connection that could not be opened again";
    RestsWithoutQuorum "section 4: a member stops with its vote although the others form no quorum";
    LearnerPromiseIgnored "section 4: an election uses a term below a learner's promise, so that elections never end";
    LearnerPromiseUnreported "section 4: a learner without the delegation does not report a promise that keeps it from following";
    ForwardedRenewalUnchecked "R9: a replica returns a forwarded renewal although it has promised a later term meanwhile";
    LateRenewalUnchecked "race: a keep-alive reports a full TTL although the lease expired while the response waited";
}
