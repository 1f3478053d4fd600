//! This build beside each release. `make test-upgrade` first builds the commits that the names of the tests contain.

mod agents;
mod answers;
mod installed;
mod kept;
mod router;

macro_rules! release {
    ($from:ident: $($name:ident = $scenario:path),*) => {
        mod $from {
            use super::*;

            fn commit() -> &'static str {
                stringify!($from).trim_start_matches("from_")
            }

            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $name() -> anyhow::Result<()> {
                    $scenario(commit()).await
                }
            )*
        }
    };
}

release!(from_7f16206: etcd3 = agents::on_etcd3, embedded = agents::on_embedded);
release!(from_9160533d: etcd3 = agents::on_etcd3, embedded = agents::on_embedded);
release!(from_a5f5f371:
    etcd3 = agents::on_etcd3,
    embedded = agents::on_embedded,
    routers = router::both_routers_serve_both_agents,
    kept_member_is_upgraded = kept::finish,
    kept_member_leads_again = kept::revert
);
release!(from_4d4007cb:
    etcd3 = agents::on_etcd3,
    embedded = agents::on_embedded,
    routers = router::both_routers_serve_both_agents,
    kept_member_is_upgraded = kept::finish,
    renewal_and_access_rules_as_root = installed::renewed_and_restricted,
    interrupted_restore_with_pgbackrest_as_root = installed::with_an_interrupted_restore
);
release!(from_d75e11c3:
    etcd3 = agents::on_etcd3,
    embedded = agents::on_embedded,
    routers = router::both_routers_serve_both_agents,
    kept_member_is_upgraded = kept::finish,
    renewal_and_access_rules_as_root = installed::renewed_and_restricted,
    adoption_and_second_site_as_root = installed::adopted_with_a_second_site
);
release!(from_ef957f4f:
    etcd3 = agents::on_etcd3,
    embedded = agents::on_embedded,
    routers = router::both_routers_serve_both_agents,
    kept_member_is_upgraded = kept::finish,
    linked_sites_as_root = installed::with_linked_sites,
    only_voter_as_root = installed::stopped_down_to_one_voter
);
release!(from_e1414b34:
    etcd3 = agents::on_etcd3,
    embedded = agents::on_embedded,
    routers = router::both_routers_serve_both_agents,
    kept_member_is_upgraded = kept::finish,
    wanted_voters_as_root = installed::with_a_recorded_number_of_voters
);
release!(from_ccbfccff:
    etcd3 = agents::on_etcd3,
    embedded = agents::on_embedded,
    routers = router::both_routers_serve_both_agents,
    kept_member_is_upgraded = kept::finish
);
