//! The rows: a fault, and the cluster that it hits.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// In turns, the primary's host is isolated, loses its power, and is frozen.
    HostLost,
    StandbyLost,
    /// The first commit after some seconds begins when the synchronous standby is lost.
    IdleStandbyLost,
    /// Each packet to and from the store takes 500 ms.
    StoreSlow,
    StoreDown,
    PostgresKilled,
    BackendKilled,
    Switchover,
    AgentRestarted,
    Interruption,
    DnsSlow,
    DnsDown,
    /// Each round trip to the primary's host takes 150 ms longer.
    Delay,
    /// The primary's agent and postmaster stand still, and its other processes continue.
    ParentsFrozen,
    Pauses,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Variant {
    Quorum,
    Embedded,
    /// The store runs on hosts of its own.
    StoreApart,
    /// Each request to the store takes 500 ms longer.
    DistantStore,
    /// No standby can take the place of the synchronous one.
    TwoMembers,
    /// The clients connect through HAProxy, with the sample configuration.
    Proxy,
    /// The default timings, and the store on hosts of its own.
    Defaults,
    /// See [`super::busy`].
    Busy,
    /// Each call of `restore_command` takes 2 s.
    SlowArchive,
    /// Asynchronous mode with the shortest `leader_ttl`.
    ShortLease,
}

#[derive(Debug)]
pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) fault: Fault,
    variants: &'static [Variant],
}

impl Case {
    pub(super) fn has(&self, variant: Variant) -> bool {
        self.variants.contains(&variant)
    }

    pub(super) fn uses_dns(&self) -> bool {
        matches!(self.fault, Fault::DnsSlow | Fault::DnsDown)
    }

    /// Returns whether the primary stays healthy, so that each failover is needless.
    pub(super) fn is_false_alarm(&self) -> bool {
        self.uses_dns()
            || matches!(
                self.fault,
                Fault::Delay | Fault::ParentsFrozen | Fault::Pauses
            )
    }

    pub(super) fn is_busy_crash(&self) -> bool {
        self.has(Variant::Busy)
            && matches!(self.fault, Fault::PostgresKilled | Fault::BackendKilled)
    }

    /// Returns whether the outage is work, which even idle clusters would prolong.
    pub(super) fn runs_alone(&self) -> bool {
        self.has(Variant::Busy) || matches!(self.fault, Fault::PostgresKilled | Fault::Switchover)
    }
}

const fn case(name: &'static str, fault: Fault, variants: &'static [Variant]) -> Case {
    Case {
        name,
        fault,
        variants,
    }
}

const BUSY: &[Variant] = &[Variant::Defaults, Variant::Busy];

#[rustfmt::skip]
pub(super) const CASES: &[Case] = &[
    case("host lost, etcd elsewhere", Fault::HostLost, &[Variant::StoreApart]),
    case("host lost, etcd elsewhere, quorum mode", Fault::HostLost, &[Variant::StoreApart, Variant::Quorum]),
    case("host lost with a member of etcd", Fault::HostLost, &[]),
    case("host lost with a member of etcd, quorum mode", Fault::HostLost, &[Variant::Quorum]),
    case("host lost, embedded store", Fault::HostLost, &[Variant::Embedded]),
    case("host lost, store slower by 500 ms", Fault::HostLost, &[Variant::DistantStore]),
    case("synchronous standby lost, etcd elsewhere", Fault::StandbyLost, &[Variant::StoreApart]),
    case("only standby lost, etcd elsewhere", Fault::StandbyLost, &[Variant::StoreApart, Variant::TwoMembers]),
    case("only standby of an idle primary lost, etcd elsewhere", Fault::IdleStandbyLost, &[Variant::StoreApart, Variant::TwoMembers]),
    case("synchronous standby lost with a member of etcd", Fault::StandbyLost, &[]),
    case("PostgreSQL killed", Fault::PostgresKilled, &[]),
    case("switchover", Fault::Switchover, &[]),
    case("agent killed and restarted", Fault::AgentRestarted, &[]),
    case("agent killed and restarted, behind HAProxy", Fault::AgentRestarted, &[Variant::Proxy]),
    case("network interrupted for 0.7 s", Fault::Interruption, &[]),
    case("store delayed by 500 ms per packet", Fault::StoreSlow, &[]),
    case("store down for 40 s", Fault::StoreDown, &[]),
    case("false alarm: ten pauses of 1.5 s, 40 s apart", Fault::Pauses, &[Variant::Defaults]),
    case("host lost, restore_command takes 2 s", Fault::HostLost, &[Variant::Defaults, Variant::SlowArchive]),
    case("host lost, asynchronous mode, leader_ttl 4", Fault::HostLost, &[Variant::Defaults, Variant::ShortLease]),
    case("false alarm: DNS slower by 300 ms", Fault::DnsSlow, &[Variant::Defaults]),
    case("false alarm: DNS down, two members", Fault::DnsDown, &[Variant::Defaults, Variant::TwoMembers]),
    case("false alarm: 150 ms of delay", Fault::Delay, &[Variant::Defaults]),
    case("false alarm: agent and postmaster frozen for 2 s", Fault::ParentsFrozen, &[Variant::Defaults]),
    case("busy primary: synchronous standby lost", Fault::StandbyLost, BUSY),
    case("busy primary: PostgreSQL killed", Fault::PostgresKilled, BUSY),
    case("busy primary: one backend killed", Fault::BackendKilled, BUSY),
    case("busy primary: switchover", Fault::Switchover, BUSY),
    case("busy primary: host lost", Fault::HostLost, BUSY),
];
