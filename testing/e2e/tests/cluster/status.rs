//! The status page in a real browser, and `netsy status`.

use netsy_e2e::browser::Browser;
use netsy_e2e::nodes::Nodes;
use netsy_e2e::ports::free_address;
use netsy_e2e::{netsy_only, retry};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The path for the manual's screenshot (`docs/status.png`), which is taken once the charts are full.
const SCREENSHOT: &str = "NETSY_SCREENSHOT";
/// The size limit of that screenshot.
const SCREENSHOT_BYTES_MAX: usize = 250_000;
/// How many two-second samples fill the charts.
const CHARTS_FULL: usize = 58;

/// The rows of the page's table of nodes: name, role, connected.
const ROWS: &str = "[...document.querySelectorAll('#nodes tbody tr')]\
    .map(row => [row.cells[0].firstChild.textContent, ...[1, 2].map(i => row.cells[i]?.textContent)])";

fn object(store: &Path, name: &str) -> Value {
    let text = std::fs::read_to_string(store.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
    serde_json::from_str(&text).expect("JSON")
}

/// Each node's role according to the bucket.
fn true_roles(store: &Path) -> Vec<(String, String)> {
    let (cluster, elector) = (object(store, "cluster.json"), object(store, "elector.json"));
    let votes = |name: &str| cluster["voters"].as_array().expect("voters").iter().any(|v| v["node_id"] == name);
    let roles = ["n1", "n2", "n3"].map(|name| {
        let mut role = match (cluster["primary"]["node_id"] == name, votes(name)) {
            (true, _) => "Primary",
            (false, true) => "voter",
            (false, false) => "learner",
        }
        .to_owned();
        if elector["node_id"] == name {
            role.push_str(", Elector");
        }
        (name.to_owned(), role)
    });
    roles.to_vec()
}

/// Waits until a node's page shows the true roles and connection states.
async fn await_true_roles(browser: &mut Browser, store: &Path, seen_by: usize, gone: Option<usize>) {
    let expected = || -> Value {
        let roles = true_roles(store).into_iter().enumerate().map(|(i, (name, role))| {
            let connected = match i + 1 {
                number if number == seen_by => "this node",
                number if Some(number) == gone => "no",
                _ => "yes",
            };
            json!([name, role, connected])
        });
        roles.collect()
    };
    browser.wait_for(ROWS, |rows| *rows == expected()).await;
}

#[tokio::test]
async fn the_status_command_shows_the_queried_nodes_view() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let primary = nodes.primary().await;
    for number in 1..=3 {
        let output = nodes.command(number, &["status"]).expect("a status");
        assert!(output.contains(&format!("reported by n{number}: Primary n{primary}, ")), "{output}");
        for (name, role) in true_roles(&nodes.store()) {
            let row = output.lines().find(|line| line.starts_with(&format!("{name} "))).expect("a row");
            assert!(row.contains(&format!("  {role}  ")), "{role} is not in {row}");
        }
    }
    // The Primary knows every node's progress, and reports it to the others.
    let status = |nodes: &mut Nodes, number| -> Value {
        let health = nodes.node(number).health_address().to_owned();
        let text =
            nodes.run_netsy(&["status", "--json", "--endpoints", &health]).expect("a status from the health port");
        serde_json::from_str(&text).expect("JSON")
    };
    let known = |status: &Value| -> Vec<String> {
        let known =
            status["nodes"].as_array().expect("nodes").iter().map(|node| node["known_by"].as_str().unwrap_or("-"));
        known.map(str::to_owned).collect()
    };
    // The write did not wait for every voter, so one receipt may still be outstanding.
    let client = nodes.node(primary).client().await;
    client.try_put(netsy_e2e::ops::put("app/\x1b/key", "value")).await.expect("a write");
    let seen = retry(60, async || {
        let seen = status(&mut nodes, primary);
        let has_every_receipt = known(&seen).iter().all(|by| by == "itself" || by == "receipts");
        if has_every_receipt { Ok(seen) } else { Err(format!("{seen:#}")) }
    })
    .await;
    let elector = seen["cluster"]["elector"].as_str().expect("an Elector").to_owned();
    let plain = (1..=3).find(|number| *number != primary && format!("n{number}") != elector).expect("another");
    let seen = retry(60, async || {
        let seen = status(&mut nodes, plain);
        let mut all = known(&seen);
        all.sort();
        if all == ["itself", "primary", "primary"] && seen["bucket"]["restorable"]["to_revision"] == 2 {
            return Ok(seen);
        }
        Err(format!("{seen:#}"))
    })
    .await;
    assert!(seen["cluster"]["quorum_late"].is_boolean() && seen["database"]["keys"] == 1, "{seen:#}");
    assert!(!seen.to_string().contains("app/"), "{seen:#}");
    let output = nodes.command(plain, &["status"]).expect("a status");
    assert!(output.ends_with("  1     1         app/\\u{1b}/\n"), "{output}");
    let output = nodes.command(plain, &["usage", "app/"]).expect("the usage");
    assert!(output.contains("largest keys\n  14 B  app/\\u{1b}/key\n"), "{output}");
    // Another node received the put.
    nodes.node(primary).client().await.put("top/key", "value").await;
    let mut watch = client.watch().await;
    let key = "app/\x1b/key".into();
    watch.add(netsy_api::etcdserverpb::WatchCreateRequest { key, start_revision: 1, ..Default::default() }).await;
    watch.events(1).await;
    watch.progress().await;
    let output = nodes.command(plain, &["top"]).expect("the load");
    assert!(output.lines().any(|line| line.contains("  Put  ") && line.ends_with("  top/")), "{output}");
    assert!(output.lines().any(|line| line.contains("  Watch  ") && line.contains("  app/")), "{output}");
    let health = nodes.node(plain).health_address().to_owned();
    let output = nodes.run_netsy(&["status", "--endpoints", &health]).expect("a status from the health port");
    assert!(output.contains("largest prefixes\n  unavailable") && !output.contains("app/"), "{output}");
    let nobody = free_address();
    let refused = nodes.run_netsy(&["status", "--endpoints", &nobody]).expect_err("nobody listens");
    assert!(refused.contains(&format!("no node responds: {nobody}: ")), "{refused}");
    assert!(refused.contains("set --endpoints to a running node"), "{refused}");
}

/// Polls `/status` of every observer until the field `wanted` is true in the row of n`subject`, and returns those rows.
async fn await_rows(nodes: &Nodes, observers: [usize; 2], subject: usize, wanted: &str) -> Vec<Value> {
    // Well below the 30 s after which a node reads the registrations anyway.
    retry(12, async || {
        let mut rows = vec![];
        for observer in observers {
            let text = nodes.command(observer, &["status", "--json"]).expect("a status");
            let status: Value = serde_json::from_str(&text).expect("JSON");
            let mut all = status["nodes"].as_array().expect("nodes").iter();
            let row = all.find(|row| row["name"] == format!("n{subject}")).unwrap_or(&Value::Null);
            if row[wanted] != true {
                return Err(format!("n{observer} does not report {wanted}: {row}"));
            }
            rows.push(row.clone());
        }
        Ok(rows)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn status_follows_a_node_that_stops_and_returns_with_a_new_database() {
    netsy_only!();
    let mut nodes = Nodes::new(3, "");
    nodes.start().await;
    nodes.await_voters(3).await;
    let roles = true_roles(&nodes.store());
    let subject = 1 + roles.iter().position(|(_, role)| role == "voter").expect("a node without another role");
    let observers = [subject % 3 + 1, (subject + 1) % 3 + 1];
    nodes.node(subject).stop().await;
    for observer in observers {
        retry(12, async || {
            let text = nodes.command(observer, &["status", "--json"])?;
            let status: Value = serde_json::from_str(&text).expect("JSON");
            if status["nodes"].as_array().expect("nodes").len() == 2 { Ok(()) } else { Err(text) }
        })
        .await;
    }

    nodes.node(subject).wipe_local_database();
    nodes.node(subject).start_again().await;
    for row in await_rows(&nodes, observers, subject, "connected").await {
        assert_eq!(row["stopped"], false, "{row}");
    }
    await_rows(&nodes, observers, subject, "voter").await;
}

mod suite_browser {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_status_page_shows_the_remedy_of_each_condition_as_text() {
        netsy_only!();
        let Some(mut browser) = Browser::start() else {
            eprintln!("skipped: there is no Chromium here; install Debian's package `chromium`, or set CHROMIUM_BIN");
            return;
        };
        let mut nodes = Nodes::new(3, "");
        nodes.start().await;
        nodes.await_voters(3).await;
        nodes.node(3).kill();
        browser.open(&format!("http://{}/", nodes.node(1).health_address()));

        let advice = "; start the voter, or repair the network between the two nodes (voter_disconnected)";
        let verdict = "document.getElementById('verdict')?.textContent";
        browser.wait_for(verdict, |text| text.as_str().is_some_and(|text| text.contains(advice))).await;

        let with_markup = "fetch('status').then(response => response.json()).then(status => {
            status.trouble = ['<i>message</i>'];
            status.conditions =
                [{ name: 'name', severity: 'problem', node: 'n1', message: '<i>message</i>', remedy: '<b>remedy</b>' }];
            show(status);
            return document.getElementById('verdict').lastChild.textContent;
        })";
        assert_eq!(browser.evaluate(with_markup), "<i>message</i>; <b>remedy</b> (name)");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_status_page_shows_the_true_roles_and_loads_nothing_external() {
        netsy_only!();
        let Some(mut browser) = Browser::start() else {
            eprintln!("skipped: there is no Chromium here; install Debian's package `chromium`, or set CHROMIUM_BIN");
            return;
        };
        let picture = std::env::var_os(SCREENSHOT).map(PathBuf::from);
        let mut nodes = Nodes::new(3, "\"snapshot\": { \"threshold_records\": 100 },");
        nodes.start().await;
        nodes.await_voters(3).await;
        let store = nodes.store();
        let page = |nodes: &mut Nodes, number| format!("http://{}/", nodes.node(number).health_address());
        let mut allowed = vec![];
        browser.emulate_screen(1120, 900, "light");
        // Any node shows the whole cluster.
        for number in 1..=3 {
            let url = page(&mut nodes, number);
            browser.open(&url);
            allowed.push(url);
            await_true_roles(&mut browser, &store, number, None).await;
        }

        // Kills the Primary under load.
        let old = nodes.primary().await;
        let watched = old % 3 + 1;
        browser.open(&page(&mut nodes, watched));
        await_true_roles(&mut browser, &store, watched, None).await;
        let client = nodes.node(watched).client().await;
        let load = tokio::spawn(async move {
            for number in 0..u64::MAX {
                // A put in flight during the failover may fail.
                let _ = client.try_put(netsy_e2e::ops::put(format!("key-{}", number % 700), "secret")).await;
                // Varies the rate, so that the charts are not flat.
                tokio::time::sleep(Duration::from_millis(4 + (number / 400) % 7 * 2)).await;
            }
        });
        nodes.node(old).kill();
        let new = nodes.primary().await;
        assert_ne!(new, old);
        await_true_roles(&mut browser, &store, watched, Some(old)).await;
        let verdict = "document.getElementById('verdict').textContent";
        let missing = format!("voter n{old} is not connected to this node");
        browser.wait_for(verdict, |text| text.as_str().is_some_and(|text| text.contains(&missing))).await;
        let minority = "1 of 3 voters is down or unreachable. A majority and a Primary remain.";
        browser.wait_for(verdict, |text| text.as_str().is_some_and(|text| text.starts_with(minority))).await;
        let links = "[...document.querySelectorAll('#nodes tbody a')].map(link => link.host)";
        let others: Value = (1..=3)
            .filter(|number| *number != watched)
            .map(|number| nodes.node(number).address().to_string())
            .collect();
        assert_eq!(browser.evaluate(links), others);
        let elected = "document.querySelector('#elections tbody tr').textContent";
        browser.wait_for(elected, |row| row.as_str().is_some_and(|row| row.contains(&format!("n{new}")))).await;
        nodes.node(old).start_again().await;
        await_true_roles(&mut browser, &store, watched, None).await;
        browser.wait_for(verdict, |text| text.as_str().is_some_and(|text| text.contains("No problems"))).await;

        // The charts and the statistics beside them.
        let writes = "Number(document.querySelector('#rate tbody td').textContent)";
        browser.wait_for(writes, |rate| rate.as_f64().is_some_and(|rate| rate > 1.0)).await;
        let latency = "document.querySelector('#latency tbody td').textContent";
        browser.wait_for(latency, |took| took.as_str().is_some_and(|took| took.ends_with(" ms"))).await;
        let lines = "document.querySelectorAll('.chart svg path.first').length";
        browser.wait_for(lines, |lines| lines.as_u64().is_some_and(|lines| lines >= 2)).await;
        let told = browser.evaluate("document.querySelector('#rate-chart svg').getAttribute('aria-label')");
        assert!(
            told.as_str().is_some_and(|told| told.starts_with("Writes per second over the last two minutes: from "))
        );

        // The charts of a new page reach back to before it was opened.
        browser.open(&page(&mut nodes, watched));
        let filled = "typeof samples !== 'undefined' && samples.at(-1)?.at - samples[0]?.at > performance.now() + 1000";
        browser.wait_for(filled, |filled| *filled == true).await;

        // Every node's lag is known on a replica too, and so is the restorable range.
        let text_of = |id: &str| format!("document.getElementById('{id}').textContent");
        browser.wait_for(&text_of("nodes"), |text| text.as_str().is_some_and(|text| !text.contains("unknown"))).await;
        let restorable = "Restorablefrom the start of the log to revision ";
        browser.wait_for(&text_of("bucket"), |text| text.as_str().is_some_and(|text| text.contains(restorable))).await;
        let database = browser.evaluate(&text_of("database"));
        let database = database.as_str().expect("text");
        assert!(
            database.contains(" of 8 GiB") && database.contains("Leases0") && !database.contains("Keys0"),
            "{database}"
        );

        // This node's progress, and the uploaded index.
        let own = "[...[...document.querySelectorAll('#nodes tbody tr')]\
        .find(row => row.cells[2].textContent === 'this node').cells].slice(3, 5).map(cell => cell.textContent)";
        let is_figure = |text: &str| text.starts_with(|first: char| first.is_ascii_digit());
        browser
            .wait_for(own, |own| {
                own[0].as_str().is_some_and(is_figure)
                    && own[1].as_str().is_some_and(|oldest| oldest == "none" || is_figure(oldest))
            })
            .await;
        let bucket = "document.getElementById('bucket').textContent";
        let has_entries =
            |text: &str| text.split_once("Uploaded throughindex ").is_some_and(|(_, entry)| is_figure(entry));
        browser.wait_for(bucket, |text| text.as_str().is_some_and(has_entries)).await;
        // Snapshots are listed from the bucket every 30 seconds.
        let written_by = "document.querySelector('#snapshots tbody tr').lastChild.textContent";
        browser.wait_for(written_by, |name| name.as_str().is_some_and(|name| ["n1", "n2", "n3"].contains(&name))).await;
        let time = browser.evaluate("document.querySelector('#snapshots tbody th').textContent");
        let bucket = store.display().to_string();
        let as_point = ["diff", "1", time.as_str().expect("text"), "--allow-stale", "--bucket", &bucket];
        assert!(nodes.run_netsy(&as_point).expect("the time is a point").contains("+ \"key-"));

        // A phone screen in dark mode.
        let ground = "getComputedStyle(document.body).backgroundColor";
        let light = browser.evaluate(ground);
        browser.emulate_screen(360, 740, "dark");
        assert_ne!(browser.evaluate(ground), light);
        let width = browser.evaluate("document.documentElement.scrollWidth");
        assert_eq!(width, 360, "the page is wider than the phone");
        if let Some(path) = &picture {
            std::fs::write(path.with_extension("phone.png"), browser.screenshot()).expect("write the picture");
        }
        browser.emulate_screen(1120, 900, "light");

        if let Some(path) = &picture {
            // Until the load fills the charts.
            for _ in 0..CHARTS_FULL {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            await_true_roles(&mut browser, &store, watched, None).await;
            let shot = browser.screenshot();
            std::fs::write(path, &shot).expect("write the picture");
        }
        assert!(browser.screenshot().len() <= SCREENSHOT_BYTES_MAX, "the picture is too large for the docs");

        let requested = browser.requested();
        assert!(requested.iter().filter(|url| url.ends_with("/status")).count() > 4, "{requested:?}");
        let elsewhere: Vec<_> = requested
            .iter()
            .filter(|url| !url.starts_with("data:") && !allowed.iter().any(|page| url.starts_with(page)))
            .collect();
        assert!(elsewhere.is_empty(), "the page asked for {elsewhere:?}");
        let console_errors = browser.console_errors();
        assert!(console_errors.is_empty(), "{console_errors:#?}");
        // The Content Security Policy blocks requests to other origins.
        let barred = "fetch('http://127.0.0.1:1/').then(() => 'let through', error => error.name)";
        assert_eq!(browser.evaluate(barred), "TypeError");
        assert!(
            browser.console_errors().iter().any(|output| output.contains("Content Security Policy")),
            "it was barred by chance"
        );

        // The page reports when its own node stops responding.
        nodes.node(watched).kill();
        let silent =
            |text: &Value| text.as_str().is_some_and(|text| text.starts_with("No response from this node since "));
        browser.wait_for(verdict, silent).await;
        load.abort();
    }
}
