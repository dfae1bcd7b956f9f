//! Alarms, and the health check that reports them.

use coracle_etcd::{
    internal::{Code, Status},
    pb::{self, AlarmType, alarm_request::AlarmAction},
};

use crate::{
    common::{Etcd, put},
    gateway::post,
};

async fn alarm(etcd: &Etcd, action: AlarmAction, alarm: AlarmType) -> Result<Vec<pb::AlarmMember>, Status> {
    let request = pb::AlarmCall { action: action.into(), member_id: 0, alarm: alarm.into() };
    Ok(etcd.client.call::<pb::AlarmList>("maintenance/alarm", request).await?.alarms)
}

#[tokio::test]
async fn refused_put_raises_nospace_until_there_is_room() {
    let (cluster, etcd) = Etcd::start().await;
    let node = cluster.node(0);
    node.set_quota(Some(1000)).await.unwrap();
    put(&etcd.client, "a", [0; 800]).await.unwrap();
    assert_eq!(alarm(&etcd, AlarmAction::Get, AlarmType::None).await.unwrap(), []);

    assert_eq!(put(&etcd.client, "b", [0; 300]).await.unwrap_err().code(), Code::ResourceExhausted);
    let active = pb::AlarmMember { member_id: node.id().0, alarm: AlarmType::Nospace.into() };
    assert_eq!(alarm(&etcd, AlarmAction::Get, AlarmType::None).await.unwrap(), [active]);
    assert_eq!(alarm(&etcd, AlarmAction::Get, AlarmType::Corrupt).await.unwrap(), []);
    assert_eq!(post(&etcd, "/v3/maintenance/alarm", "", "{}").await.1["alarms"][0]["alarm"], "NOSPACE");
    let errors = &post(&etcd, "/v3/maintenance/status", "", "{}").await.1["errors"];
    assert_eq!(errors[0], format!("memberID:{} alarm:NOSPACE", node.id().0));
    let (status, health) = post(&etcd, "/health?exclude=CORRUPT", "", "").await;
    assert_eq!((status, &health["health"], &health["reason"]), (503, &"false".into(), &"ALARM NOSPACE".into()));
    assert_eq!(post(&etcd, "/health?exclude=CORRUPT&exclude=NOSPACE&serializable=true", "", "").await.0, 200);
    let refusal = alarm(&etcd, AlarmAction::Deactivate, AlarmType::Nospace).await.unwrap_err();
    assert_eq!(refusal.code(), Code::FailedPrecondition);

    put(&etcd.client, "a", "").await.unwrap();
    assert_eq!(post(&etcd, "/health", "", "").await.0, 200);
    assert_eq!(alarm(&etcd, AlarmAction::Deactivate, AlarmType::Nospace).await.unwrap(), []);
    assert_eq!(alarm(&etcd, AlarmAction::Activate, AlarmType::Nospace).await.unwrap_err().code(), Code::Unimplemented);
}
