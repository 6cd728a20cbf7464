//! The manual's commands that replace the volumes of a Compose or Kubernetes cluster, with stand-ins for those tools.

use std::fs;

use crate::command_line::shell;
use crate::support::Cluster;

/// Shell functions that print each call. A container's script runs here instead, in a new directory.
const TOOLS: &str = r#"
tool() {
  echo "call: $*"
  [[ ${*: -2:1} == -c ]] || return 0
  local dir=$(mktemp -d -p .) script=${*: -1}
  RAFT_DATA_DIR=$dir/data sh -c "${script//\/tmp\//$dir/}"
}
podman() { tool "$@"; }
podman-compose() { tool "$@"; }
kubectl() { tool "$@"; }
"#;

#[test]
fn d16_no_volume_is_deleted_unless_the_file_can_be_restored() {
    let cluster = Cluster::storing(1, "1", "42");
    let file = cluster.dir.path().join("monday.backup");
    cluster.client(1, &["backup", file.to_str().unwrap()]).ok();
    let good = fs::read(&file).unwrap();
    let of_other_service = include_bytes!("../releases/0.5.0/application/backup");

    for (page, destructive) in [
        (include_str!("../../../docs/operations/restore.md"), [" down", "volume rm"]),
        (include_str!("../../../docs/operations/kubernetes.md"), ["delete statefulset", "delete pvc"]),
    ] {
        let mut blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        let recipe = blocks.find(|block| block.contains(destructive[0])).unwrap();
        for (bytes, restores) in [(&of_other_service[..], false), (&good[..good.len() - 1], false), (&good, true)] {
            fs::write(&file, bytes).unwrap();
            let ran = shell(&cluster, &format!("{TOOLS}{recipe}"));
            assert_eq!(ran.status.success(), restores, "{ran:?}");
            assert_eq!(destructive.map(|call| ran.stdout.contains(call)), [restores; 2], "{ran:?}");
        }
    }
}
