//! Connections by TLS.

use primacy_config::local::RaftTls;
use primacy_testkit::Scratch;
use primacy_testkit::certificates::Certificates;

use super::{TestGroup, eventually, get, is_unavailable, set, short};
use crate::{RaftClient, RaftNode};

fn settings(certificates: &Certificates, allow_unencrypted: bool) -> Option<RaftTls> {
    Some(RaftTls {
        cacert: certificates.file("ca.pem").into(),
        cert: certificates.file("member.pem").into(),
        key: certificates.file("member-key.pem").into(),
        allow_unencrypted,
    })
}

impl TestGroup {
    async fn start_with(&mut self, number: usize, tls: Option<RaftTls>) {
        self.stop(number).await;
        let mut config = self.config(number);
        config.tls = tls;
        self.nodes[number] = Some(RaftNode::start(config).await.unwrap());
    }
}

/// A rolling change first allows TLS, and then requires it.
#[tokio::test(flavor = "multi_thread")]
async fn tls_is_introduced_while_the_group_works() {
    let scratch = Scratch::new().unwrap();
    let certificates = Certificates::issue(&scratch).unwrap();
    let mut group = TestGroup::started(3).await;
    let mut count = 0;
    for allow_unencrypted in [true, false] {
        for number in 0..3 {
            let tls = settings(&certificates, allow_unencrypted);
            group.start_with(number, tls).await;
            group.wait_until_whole().await;
            for other in 0..3 {
                count += 1;
                set(&*group.store(other), "/k", &count.to_string()).await;
            }
        }
    }
    let mut config = group.config(0);
    let plain = RaftClient::new(&config).unwrap().store();
    let refused = plain.read("/k", short()).await.unwrap_err().to_string();
    assert!(refused.contains("requires TLS"), "{refused}");
    config.tls = settings(&certificates, false);
    let client = RaftClient::new(&config).unwrap().store();
    assert_eq!(get(&*client, "/k").await, Some(count.to_string()));

    // A member without certificates stays outside.
    group.start_with(2, None).await;
    let refused = group.store(2).read("/k", short()).await;
    assert!(is_unavailable(&refused), "{refused:?}");
    set(&*group.store(0), "/k", "goes on").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_another_authority_are_refused() {
    let scratches = [Scratch::new().unwrap(), Scratch::new().unwrap()];
    let [own, foreign] = scratches
        .each_ref()
        .map(|it| Certificates::issue(it).unwrap());
    let mut group = TestGroup::new(3);
    for number in 0..2 {
        group.start_with(number, settings(&own, false)).await;
    }
    set(&*group.store(0), "/k", "1").await;
    group.start_with(2, settings(&foreign, false)).await;
    let core = group.node(2).core();
    eventually("no connection", || {
        core.obstacle().filter(|it| it.contains("waiting for"))
    })
    .await;
    let mut config = group.config(0);
    config.partner_addrs = vec![group.addrs[1].clone()];
    config.tls = settings(&foreign, false);
    let client = RaftClient::new(&config).unwrap().store();
    let refused = client.read("/k", short()).await.unwrap_err().to_string();
    assert!(refused.contains("certificate"), "{refused}");
    set(&*group.store(1), "/k", "2").await;
}
