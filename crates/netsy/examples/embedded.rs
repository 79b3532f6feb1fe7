//! Counts its own runs in a database that lives in the directory given as its argument.

use netsy::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use netsy::pb::request_op::Request;
use netsy::pb::{Compare, PutRequest, RequestOp, TxnRequest};
use std::error::Error;
use std::path::PathBuf;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let directory = PathBuf::from(std::env::args_os().nth(1).ok_or("usage: embedded DIRECTORY")?);
    let bucket = directory.join("bucket");
    let config = format!(r#"{{ "cluster_id": "app", "storage": {{ "provider": "file", "path": {bucket:?} }} }}"#);
    let node = netsy::Builder::new(&config, "a", directory.join("data"))?.start().await?;
    let client = node.client();

    let first_run = Compare {
        key: "runs".into(),
        target: CompareTarget::Version.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Default::default()
    };
    let create = Request::RequestPut(PutRequest { key: "runs".into(), value: "0".into(), ..Default::default() });
    client
        .txn(TxnRequest {
            compare: vec![first_run],
            success: vec![RequestOp { request: Some(create) }],
            failure: vec![],
        })
        .await?;

    let runs: u64 = std::str::from_utf8(&client.get("runs").await?.unwrap_or_default())?.parse()?;
    client.put("runs", (runs + 1).to_string()).await?;
    println!("run {}", runs + 1);
    Ok(node.stop().await?)
}
