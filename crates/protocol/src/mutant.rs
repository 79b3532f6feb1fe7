//! Deliberately broken variants of the rules, for the simulator to catch.
//!
//! A decision takes the active mutant as an argument and tests it with `is_mutant!`, in an early return above the real
//! rule. Handlers use `mutant!`. The other crates use `netsy_runtime::simulation::is_mutant`.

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

/// `mutant!(self, Name)`: whether this engine breaks the rule of that name.
macro_rules! mutant {
    ($engine:expr, $name:ident) => {
        $crate::mutant::is_mutant!($engine.mutant, $name)
    };
}
pub(crate) use mutant;

/// Without the feature there are no mutants, so an `Option<Mutant>` is always `None` and takes no space.
#[cfg(not(feature = "mutants"))]
#[derive(Clone, Copy)]
pub(crate) enum Mutant {}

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
        }
    };
}

#[cfg(feature = "mutants")]
mutants! {
    ResumeTerm "R1: a restarted process resumes the term the manifest gives its node";
    ActsUnread "R1: a process acts in a term by another node's word, with the manifest that it knows";
    PromiseNotDurable "R2: a promise is not stored";
    PromiseBeforeSync "R2: a promise reports the durable log while entries accepted earlier are still being synced, and count later";
    PromiseOnce "R2: a term that was promised is not promised again, though the answer may be lost";
    AcceptBelowPromise "R2: entries are accepted below the promise";
    ConfirmBelowPromise "R2: reads are confirmed below the promise";
    PrimaryIgnoresOwnPromise "R2: the Primary's own promise does not stop its own appends";
    AdoptWithoutPromise "R2: adopting chunks of a term does not raise the promise";
    SkipOnConflict "R3: on a conflict the next number is tried";
    CleanedUpDeposes "R3: a chunk that took the seal's number, and is cleaned up by now, deposes";
    NoSeal "R4: no seal";
    NoCheckAfterSeal "R4: no LIST after sealing";
    SealAfterHigherTerm "R4: a chunk of a higher term is adopted like any other";
    SnapshotWithoutTerm "R4: a snapshot does not tell the term of the last chunk it covers";
    NoTailUpload "R4: the tail is not uploaded before serving";
    NoTailNoTermCheck "R4 and R5: no tail upload, and earlier terms commit by count";
    ReadBeforeReady "R9: a new Primary answers reads before seal and tail are done";
    ServeBeforeSeal "R4 and R7: followers are served before the seal";
    CommitQuorumMinusOne "R5: one copy too few commits";
    PrimaryAlwaysCounts "R5: the Primary's own copy counts though it is no voter";
    AckBeforeSync "R5: receipts before the entry is durable";
    IgnoreIncarnation "R11: incarnations are not looked at";
    ElectionQuorumMinusOne "R6: one promise too few elects";
    NobodyElects "R6: where nobody votes, an election wants a voter's promise all the same";
    HalfElectionLeft "section 4: a Primary that promised a higher term does not ask for the election to be completed";
    SealRaceUntold "section 4: who loses the race for its seal does not tell the Primary before";
    HigherTermUnheeded "section 4: a Primary that hears of a higher term goes on creating chunks";
    StoreLossKept "section 4: a Primary that does not reach object storage asks for no other";
    PickAnyPromiser "R6: any promiser is picked";
    PickByIndexOnly "R6: candidates are compared by last index only";
    BlindManifestWrite "R6: the manifest is written without condition";
    BlindFirstManifest "R1: the first manifest is written though there is one";
    ElectionWritesQuorum "R6: an election writes its own configuration's quorum, too";
    ReconcileAlwaysTruncates "R7: own entries past the common prefix are always deleted";
    OldMessageTruncates "R7: an old message deletes entries of the Primary's own term";
    CommitUnverified "R8: the commit index is applied to entries not verified with the Primary";
    ReplicaAheadOfPrimary "R8: a replica shows what it reads from the object log";
    NoReadCheck "R9: reads are answered unchecked";
    RoundServesLaterReads "R9: a round serves reads that arrived after it was sent";
    ConfirmQuorumMinusOne "R9: one confirmation too few";
    JointReadsOldOnly "R9: only the old voters confirm reads while a change is under way";
    NoLeaseWait "R9: a new Primary does not wait for old leases";
    LeaseWaitForWritesOnly "R9: the wait holds back writes only";
    LeaseDuringChange "R9: the lease is used while a change is undecided";
    LeaseFromAnswer "R9: the lease counts from the answer, not from when the read was sent";
    SameNodeSkipsLeaseWait "R9: a Primary whose node was the one before does not wait, though that one may never have waited";
    LeaseWaitByOwnSetting "R9: a new Primary waits as long as its own read_lease says, where the one before had a longer one";
    NoJoint "R10: the new rule counts at once";
    ChangeBeforeReady "R10: voters are changed before R4 is finished, looking at what is committed only";
    ChangeSkipsCatchUp "R10: step 2 is skipped";
    QuorumChangeUnchecked "R10: step 2 is skipped where only the quorum changes";
    OldManifestMeansFailed "R10: a read that still shows the old manifest counts as failure";
    StaticQuorumUnbounded "section 2: with a static quorum every replica may vote";
    AbaEtag "R1: contents of the manifest may repeat";
    GcNewest "section 6: clean-up may delete the newest chunk";
    SealsDeleted "section 6: seals are deleted like chunks";
    SnapshotPastObjectLog "section 6: a snapshot covers more than the object log holds";
    OverwriteChunks "R3: chunks are overwritten";
    ForgetBootCounter "R11: a database that is behind its registration goes on";
    ReleasedLeaseUsed "R9: a lease that was given up for ever is used again while the manifest says so";
    ReadsUnverified "R9 and R12: a replica answers from what it shows, though it was not compared with the Primary's log since that Primary's term began";
    HaltOnRecovered "R12: a node whose log holds what an operator gave up halts";
    GivenUpComesBack "R12: a node with entries that an operator gave up is elected for them, and goes on with them";
    KeptForgotten "R12: a node without what a recovery kept is elected before the one that has it served";
    HaltUnlearned "R12: a node that differs from the object log halts before it has read whether an operator gave that up";
    UnprovenAnswers "R9, driver: an answer that made no entry leaves unproven";
    CommitBeforeProves "R9, driver: the commit of an entry that was there before a request proves that this is still the Primary";
    ProofAlone "R8 and R9, driver: an answer that saw what is not committed leaves once this is proven to be the Primary";
    ReadsBeforeShown "R9, driver: a proven read is answered before this node shows its index";
    ForwardAgain "R8, driver: a request that was sent on without an answer is sent on again";
    UploadAnswerOfAnyTerm "R3, driver: an upload's answer is taken for that of the chunk in flight, whichever it was of";
    RaiseBootFirst "R11, driver: the stored boot counter is raised before it is compared";
    UnregisteredCounts "R11: a process that started without the bucket votes like a registered one";
    UnregisteredWitness "R11: an unregistered process that has no witnesses itself is a witness for another";
    WitnessesItself "R11: an unregistered process is one of its own witnesses";
    WitnessBelowPromise "R11: a voter that promised a later term is a witness";
    StampsStayForgotten "R11: a backup that gets a new stamp is not sent the stamps that it had witnessed";
    StampsIgnored "R11: an election counts a promise that lacks its voter's newest stamp";
    WitnessesSurviveChange "R10 and R11: a change of voters relies on receipts that only the old voters have witnessed";
    RowsGoBeforeLogged "section 6, driver: a compaction deletes rows that the object log does not have yet";
    DeadRowsGoBeforeLogged "section 6, driver: rows of leases and compactions that say nothing any more go before the object log has their entries";
    RowsOfNewestGo "section 6, driver: rows of a compaction go that became visible after it was asked what the object log has";
    FoldUnchecked "section 6: a segment is written without a look at the chunk after it";
    RenewalLeavesNoEntry "R9, driver: a lease is renewed in a term that has no entry, so that an end by a Primary of before comes back";
    ClockStopsAsleep "R9, driver: the clock that leases are counted by stops while the machine sleeps";
    RecoverByTimer "R12: a timer gives lost voters up";
    RollbackBeforeApply "race: a deposed Primary rolls its state back without first applying what was committed";
    DeposedSendsNewCommit "race: a deposed Primary sends entries of its own term with the commit index that it learned from its successor";
    CompactionDeletesFromSnapshot "race: a compaction of the previous state goes on deleting rows after a snapshot has replaced the database";
    ApplyIgnoresInstall "race: the apply thread does not notice that a snapshot replaced the database during its read-back or state load";
    SnapshotAcrossInstall "race: a replica finishes writing a snapshot although another snapshot replaced its database meanwhile";
    LeasedReadBeforeApply "race: a Primary that needs no confirmation round reads without waiting until its commit index is applied";
    DurableAfterFailedCommit "race: the log thread goes on after a failed commit, so a later operation reported as durable covers the lost entries";
    SealBeforeTruncate "race: a new Primary seals and starts uploading before the truncation of discarded entries has reached its database";
    ReadAcrossInstall "race: a range or read-only transaction continues in the new state when a snapshot is applied between two of its steps";
    OwnRegistrationLooksNewer "race: a starting node takes its own registration, marked as stopped meanwhile, for that of a later start";
    IgnoreClusterIdentity "R13: a database runs on the bucket of any cluster with its cluster's name";
    TakeOverLiveMember "R13: a starting process replaces the registration of one that is alive";
    FormWithoutMajority "R13: a new cluster forms without a majority of its listed members";
    DefaultPeerUrlWins "R13: a member that restarts without its initial flags advertises the default peer URL";
    IgnoreReach "R14: a Primary-elect seals an object log that ends before its known reach";
}
