//! Unit tests of the alert rules with `promtool`, as shipped and as the Helm chart renders them.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use coracle_tests::{scope::skip, tools};
use serde_json::{Value, json};

/// A series, and its samples in promtool's notation without the length. `+N` adds N each minute. Metrics that a node
/// exports for each group have the label `GROUP`.
type Series = (&'static str, &'static str);

const HEALTHY: &[Series] = &[
    ("up{}", "1"),
    ("coracle_ready{}", "1"),
    ("coracle_failures_tolerated{}", "1"),
    ("coracle_last_backup_timestamp_seconds{}", "1000000000"),
    ("coracle_certificate_expiry_timestamp_seconds{}", "1000000000"),
    ("coracle_disk_free_bytes{}", "500"),
    ("coracle_disk_size_bytes{}", "1000"),
    ("coracle_is_leader{GROUP}", "1"),
    ("coracle_has_leader{GROUP}", "1"),
    ("coracle_members{GROUP role='voter'}", "3"),
    ("coracle_data_bytes{GROUP}", "10"),
    ("coracle_quota_bytes{GROUP}", "100"),
    ("coracle_disk_room_bytes{GROUP}", "400"),
    ("coracle_repair_room_bytes{GROUP}", "400"),
    ("coracle_disk_reserve_bytes{GROUP}", "100"),
    ("coracle_request_failures_total{GROUP kind='write'}", "0"),
    ("coracle_request_duration_seconds_count{GROUP kind='write'}", "0+100000"),
    ("coracle_commit_duration_seconds_bucket{GROUP le='0.1'}", "0+100000"),
    ("coracle_commit_duration_seconds_bucket{GROUP le='10'}", "0+100000"),
    ("coracle_commit_duration_seconds_bucket{GROUP le='+Inf'}", "0+100000"),
];

/// The alerts that must fire, without their prefix, and the series that differ from a healthy node's.
const FAULTS: &[(&str, &[Series])] = &[
    ("", &[]),
    ("NodeDown", &[("up{}", "0")]),
    ("NoLeader", &[("coracle_is_leader{GROUP}", "0"), ("coracle_has_leader{GROUP}", "0")]),
    ("NodeCutOff", &[("coracle_has_leader{GROUP pod='other'}", "0")]),
    ("NodeNotReady", &[("coracle_ready{}", "0")]),
    (
        "Stalled",
        &[
            ("coracle_problems{kind='apply-stalled',severity='critical'}", "1"),
            ("coracle_problems{kind='apply-stalled',severity='warning'}", "1"),
        ],
    ),
    ("NetworkFault", &[("coracle_problems{kind='other-cluster',severity='warning'}", "1")]),
    ("RedundancyLost", &[("coracle_failures_tolerated{}", "0")]),
    ("CertificateExpiresSoon", &[("coracle_certificate_expiry_timestamp_seconds{}", "1000000")]),
    ("CertificateExpiresSoon CertificateExpiring", &[("coracle_certificate_expiry_timestamp_seconds{}", "10000")]),
    ("NoBackup", &[("coracle_last_backup_timestamp_seconds{}", "0")]),
    ("BackupOld", &[("coracle_last_backup_timestamp_seconds{}", "1")]),
    ("ArchiveProblem", &[("coracle_problems{kind='archive',severity='warning'}", "1")]),
    ("QuotaFilling", &[("coracle_data_bytes{GROUP}", "90")]),
    ("QuotaFilling QuotaFull", &[("coracle_data_bytes{GROUP}", "99")]),
    ("DiskFull", &[("coracle_no_space{GROUP}", "1")]),
    ("DiskFull", &[("coracle_disk_free_bytes{}", "10")]),
    ("DiskReserve", &[("coracle_disk_room_bytes{GROUP}", "10")]),
    ("RepairRoom", &[("coracle_repair_room_bytes{GROUP}", "10")]),
    ("SnapshotDoesNotFit", &[("coracle_snapshot_shortage_bytes{GROUP}", "10")]),
    ("DiskSlow", &[("coracle_disk_slow{GROUP}", "1")]),
    ("LogDamaged", &[("coracle_damaged_entries{GROUP}", "1")]),
    ("ReplicasDiverged", &[("coracle_diverged_replicas{GROUP}", "1")]),
    ("MemberBehind", &[("coracle_peer_lag_entries{GROUP peer='2'}", "200000")]),
    ("MemberReplaced", &[("coracle_member_replacements_total{GROUP}", "0+1")]),
    ("LeaderChanges", &[("coracle_leader_changes_total{GROUP}", "0+1")]),
    (
        "RequestsFail",
        &[
            ("coracle_request_failures_total{GROUP kind='write'}", "0+100"),
            ("coracle_request_duration_seconds_count{GROUP kind='write'}", "0+100"),
        ],
    ),
    (
        "CommitsSlow",
        &[
            ("coracle_commit_duration_seconds_bucket{GROUP le='0.1'}", "0"),
            ("coracle_commit_duration_seconds_bucket{GROUP le='10'}", "0+100"),
            ("coracle_commit_duration_seconds_bucket{GROUP le='+Inf'}", "0+100"),
        ],
    ),
];

/// The labels of a node in the release `coracle`, and of one in another release.
const OWN: &str = "job='coracle',namespace='stores',service='coracle-nodes',instance='a'";
const FOREIGN: &str = "job='coracle',namespace='stores',service='other-nodes',instance='b'";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns a node's series. If it has several groups, the fault affects only the second.
fn node(target: &str, fault: &[Series], has_groups: bool) -> BTreeMap<String, &'static str> {
    let labeled = |series: &[Series], group: &str| {
        let label = |name: &str| name.replace('{', &format!("{{{target},")).replace("GROUP", group);
        Vec::from_iter(series.iter().map(|(name, samples)| (label(name), *samples)))
    };
    let [first, second] = if has_groups { ["group='1',", "group='2',"] } else { ["", ""] };
    [labeled(HEALTHY, first), labeled(HEALTHY, second), labeled(fault, second)].into_iter().flatten().collect()
}

/// Returns a test that exactly these alerts fire.
fn case(alerts: &str, series: BTreeMap<String, &str>) -> Value {
    let minutes = if alerts.contains("Backup") { 27 * 60 } else { 25 };
    let input = series.iter().map(|(name, samples)| {
        let step = if samples.contains('+') { "" } else { "+0" };
        json!({ "series": name, "values": format!("{samples}{step}x{minutes}") })
    });
    let expected =
        alerts.split_whitespace().map(|name| json!({ "labels": format!("{{alertname='Coracle{name}'}}"), "value": 1 }));
    let check = json!({
        "expr": "group by (alertname) (ALERTS{alertstate='firing'})",
        "eval_time": format!("{minutes}m"),
        "exp_samples": Vec::from_iter(expected),
    });
    json!({ "interval": "1m", "input_series": Vec::from_iter(input), "promql_expr_test": [check] })
}

/// Checks that each fault raises its alerts and no others, with one group and with several, and runs `further` cases.
fn check(rules: &str, mut further: Vec<Value>) {
    let named = rules.lines().filter_map(|line| Some(line.split_once("alert: Coracle")?.1));
    let tested = FAULTS.iter().flat_map(|(alerts, _)| alerts.split_whitespace());
    assert_eq!(BTreeSet::from_iter(named), BTreeSet::from_iter(tested), "each alert needs a fault");
    let mut promtool = match tools::command("promtool") {
        Ok(promtool) => promtool,
        Err(missing) => return skip("prometheus", &missing),
    };
    for has_groups in [false, true] {
        further.extend(FAULTS.iter().map(|(alerts, fault)| case(alerts, node(OWN, fault, has_groups))));
    }
    let folder = tempfile::tempdir().unwrap();
    let tests = json!({ "rule_files": ["rules.yml"], "evaluation_interval": "5m", "tests": further });
    fs::write(folder.path().join("rules.yml"), rules).unwrap();
    fs::write(folder.path().join("tests.yml"), tests.to_string()).unwrap();
    output_of(promtool.current_dir(folder.path()).args(["test", "rules", "tests.yml"]));
}

fn output_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let [text, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert!(output.status.success(), "{command:?}: {text}{errors}");
    text
}

#[test]
fn every_alert_fires_for_its_fault_with_one_group_and_with_several() {
    check(&fs::read_to_string(root().join("monitoring/alerts.yml")).unwrap(), Vec::new());
}

#[test]
fn chart_has_every_alert_and_ignores_other_releases() {
    let Some(mut helm) = env::var_os("CORACLE_TEST_HELM").map(Command::new).or_else(|| tools::installed("helm")) else {
        return skip("helm", "helm is not installed; `cargo xtask test --full` downloads it with micromamba");
    };
    helm.args(["template", "coracle"]).arg(root().join("packaging/helm/coracle")).env("KUBECONFIG", "/dev/null");
    helm.args(["--namespace=stores", "--kube-version=1.30.0", "--show-only=templates/prometheus-rule.yaml"]);
    let manifest = output_of(helm.arg("--set=serviceMonitor.enabled=true,prometheusRule.enabled=true"));
    let beside = |(_, fault): &(&str, &[Series])| {
        case("", node(OWN, &[], false).into_iter().chain(node(FOREIGN, fault, false)).collect())
    };
    check(manifest.split_once("\nspec:").unwrap().1, FAULTS.iter().map(beside).collect());
}
