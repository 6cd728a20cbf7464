//! The client URLs in the member list, which `etcdctl endpoint health --cluster` checks.

use super::*;
use crate::support::wait_until;

pub(super) const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";

impl EtcdCluster {
    fn client_url(&self, id: u16) -> String {
        format!("http://127.0.0.1:{}", self.port(id))
    }

    fn peer_url(&self, id: u16) -> String {
        format!("http://{}", self.servers.address(id))
    }

    /// Waits until server `id` lists these client URLs for `member`.
    async fn wait_for_urls(&self, id: u16, member: u16, urls: &str) {
        let etcd = self.connect(id).await;
        let is_expected = |it: &Member| it.id == u64::from(member) && it.client_urls.join(",") == urls;
        let is_listed = |list: MemberListResponse| list.members.iter().any(is_expected);
        in_time(async {
            while !etcd.0.call(MEMBER_LIST, &()).await.is_ok_and(is_listed) {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
        .await;
    }

    /// Waits until the log has this many updates of a server's URLs. Listing the members would not show that, because
    /// it also asks them.
    pub(super) fn wait_for_updates(&self, member: u16, count: usize) {
        let text = format!("update the etcd URLs of server {member}");
        let is_last = |line: &str| line.parse::<u64>().is_ok();
        let log = || self.servers.server(1).console("print blockchain\nprint depth", is_last).concat();
        wait_until(&text, || log().matches(&text).count() >= count);
        self.servers.converged();
    }
}

#[tokio::test]
async fn a_dead_member_keeps_its_urls_through_restarts_and_on_a_new_server_until_it_is_removed() {
    let mut cluster = EtcdCluster { servers: Cluster::with_spare_ports(3, 4), last_port: free_ports(4) + 4 };
    cluster.servers.own_options = (1..=4).map(|id| (id, vec![format!("--etcd-port={}", cluster.port(id))])).collect();
    cluster.servers.start_all();
    cluster.wait_for_updates(3, 1);

    // Server 3 changes its URLs, and dies before anybody has listed the members.
    let urls = format!("http://localhost:{},{}", cluster.port(3), cluster.client_url(3));
    cluster.servers.own_options.get_mut(&3).unwrap().push(format!("--etcd-advertise={urls}"));
    cluster.servers.start_server(3);
    cluster.wait_for_updates(3, 2);
    cluster.servers.client(1, &["snapshot"]).ok();
    let has_snapshot = |id| {
        let mut files = std::fs::read_dir(cluster.servers.server_dir(id)).unwrap();
        files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("snapshot-"))
    };
    wait_until("the snapshots", || has_snapshot(1) && has_snapshot(2));
    cluster.servers.kill(3);
    cluster.wait_for_urls(1, 3, &urls).await;

    // The others restart from their snapshots.
    cluster.servers.kill_all();
    (1..=2).for_each(|id| cluster.servers.start_server(id));
    cluster.wait_for_urls(1, 3, &urls).await;
    cluster.wait_for_urls(2, 3, &urls).await;

    // A server that waits to be added has no list, rather than an empty one.
    cluster.servers.start_server(4);
    let waiting = cluster.connect(4).await.0.call::<MemberListResponse>(MEMBER_LIST, &()).await;
    assert_eq!(waiting.unwrap_err().code(), Code::Unavailable);
    cluster.servers.client(1, &["add", "4", &cluster.servers.address(4), "learner"]).ok();
    cluster.wait_for_urls(4, 3, &urls).await;

    // After the removal, the leader deletes the URLs.
    cluster.servers.client(1, &["remove", "3"]).ok();
    cluster.wait_for_updates(3, 3);
    let list: MemberListResponse = cluster.connect(1).await.0.call(MEMBER_LIST, &()).await.unwrap();
    assert_eq!(Vec::from_iter(list.members.iter().map(|member| member.id)), [1, 2, 4]);
}

#[tokio::test]
async fn a_member_that_closes_its_etcd_port_has_no_client_urls_while_it_runs() {
    let mut cluster = EtcdCluster::start(2, &[]);
    cluster.wait_for_updates(2, 1);
    cluster.servers.own_options.remove(&2);
    cluster.servers.start_server(2);
    cluster.wait_for_urls(1, 2, "").await;
    cluster.servers.kill(2);
    cluster.wait_for_urls(1, 2, &cluster.peer_url(2)).await;
}
