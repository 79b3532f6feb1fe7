//! The page of `netsy ui`, in a real browser.

use super::ui::{Ui, object, put_all};
use super::*;
use netsy_e2e::browser::Browser;
use netsy_e2e::ops::delete_range;
use serde_json::{Value, json};

fn browser() -> Option<Browser> {
    let browser = Browser::start();
    if browser.is_none() {
        eprintln!("skipped: there is no Chromium here; install Debian's package `chromium`, or set CHROMIUM_BIN");
    }
    browser
}

/// `netsy ui` is given no endpoint, so each command that a test runs has it from the bucket.
async fn open(browser: &mut Browser, nodes: &Nodes, flags: &[&str]) -> Ui {
    let ui = Ui::start_on_bucket(nodes, flags).await;
    browser.emulate_screen(1280, 800, "light");
    browser.open(&format!("http://{}/#{}", ui.address, ui.token));
    await_panels(browser).await;
    ui
}

async fn await_panels(browser: &mut Browser) {
    let is_idle =
        "document.querySelector('#main:not([hidden])') !== null && !document.querySelector('[aria-busy=true]')";
    browser.wait_for(is_idle, |is_idle| *is_idle == true).await;
}

/// Waits for a button with this text below the selector, clicks the first, and waits for the result.
async fn click(browser: &mut Browser, selector: &str, label: &str) {
    await_panels(browser).await;
    let buttons = format!("[...document.querySelectorAll('{selector} button')]");
    let script = format!(
        "{buttons}.filter(one => one.textContent === {}).slice(0, 1).map(one => one.click()).length",
        json!(label)
    );
    browser.wait_for(&script, |clicked| *clicked == 1).await;
    await_panels(browser).await;
}

async fn submit(browser: &mut Browser, field: &str, text: &str) {
    let input = format!("document.getElementById('{field}')");
    browser.evaluate(&format!("{input}.value = {}; {input}.form.requestSubmit()", json!(text)));
    await_panels(browser).await;
}

/// Returns the whole text of the element.
async fn await_text(browser: &mut Browser, selector: &str, expected: &str) -> Value {
    let script = format!("document.querySelector('{selector}')?.textContent");
    browser.wait_for(&script, |found| found.as_str().is_some_and(|found| found.contains(expected))).await
}

async fn open_key(browser: &mut Browser, printed: &str) {
    submit(browser, "name", printed).await;
    click(browser, "#search", printed).await;
}

async fn run_plan(browser: &mut Browser, nodes: &Nodes, expected: &str) {
    let output = paste(nodes, &await_text(browser, "#plan pre", "netsy ").await);
    assert!(output.contains(expected), "{output}");
}

mod suite_browser {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_ui_page_leads_from_a_mass_deletion_to_its_undo() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        let markup = "<img src=x onerror=alert(1)>";
        client.put(markup, markup).await;
        client.put("/registry/jobs/other/old", object("Job", "helm", json!({}))).await;
        client.delete("/registry/jobs/other/old").await;
        // Its creation after that delete separates the two deletions.
        let namespace = "/registry/namespaces/shop";
        client.put(namespace, object("Namespace", "kubectl-create", json!({}))).await;
        for (resource, kind) in [("deployments", "Deployment"), ("secrets", "Secret"), ("services/specs", "Service")] {
            client.put(format!("/registry/{resource}/shop/web"), object(kind, "helm", json!({}))).await;
        }
        let config = |number: usize| {
            let data = json!({ "settings": "x".repeat(4000 / (number + 2)) });
            (format!("/registry/configmaps/shop/app-{number}"), object("ConfigMap", "helm", data))
        };
        put_all(&client, (0..12).map(config).collect()).await;
        let (web, mut good) = ("/registry/configmaps/shop/web", 0);
        for round in 0..60_usize {
            let leases = (0..=round % 3).map(|node| (format!("/registry/leases/node-{node}"), round.to_string()));
            let revision = put_all(&client, leases.collect()).await;
            if round == 10 || round == 30 {
                let data = json!({ "image": format!("nginx:1.{round}"), "settings": "x".repeat(3000) });
                client.put(web, object("ConfigMap", "kubectl-edit", data)).await;
            } else if round == 45 {
                good = revision;
                let metadata = json!({ "deletionTimestamp": "2027-01-05T10:00:00Z" });
                client
                    .put(
                        namespace,
                        json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata }).to_string(),
                    )
                    .await;
                for (start, end) in [("/registry/c", "/registry/e"), ("/registry/s", "/registry/t")] {
                    client.delete_range(delete_range(start, end)).await.unwrap();
                }
                client.delete(namespace).await;
            }
        }
        let ui = open(&mut browser, &nodes, &[]).await;
        let origin = format!("http://{}/", ui.address);

        await_text(&mut browser, "#deletions .chosen", "17 keys in the namespace \"shop\"").await;
        await_text(&mut browser, "#plan pre", " --namespace=shop").await;
        browser.wait_for("document.querySelectorAll('[aria-busy=true]').length", |busy| *busy == 0).await;
        let is_on_first_screen = "document.getElementById('name').getBoundingClientRect().bottom < innerHeight";
        assert_eq!(browser.evaluate(is_on_first_screen), true);
        let choose = "(list => { list.value = 'other'; list.dispatchEvent(new Event('change')) })";
        browser.evaluate(&format!("{choose}(document.getElementById('namespace'))"));
        await_text(&mut browser, "#deletions tr", "/registry/jobs/other/old").await;
        assert_eq!(browser.evaluate("document.querySelectorAll('#deletions tr').length"), 1);
        browser.evaluate("document.querySelector('.chart .deletes').click()");
        await_text(&mut browser, "#bar .delete", "delete").await;
        click(&mut browser, "#tree", "All keys").await;
        click(&mut browser, "#tree", markup).await;
        click(&mut browser, "#versions", "Value").await;
        await_text(&mut browser, "#versions pre", markup).await;
        assert_eq!(browser.evaluate("document.images.length"), 0);
        assert!(!browser.evaluate("location.href").to_string().contains(&ui.token));

        // A shared address has the view, and the tab has kept the token.
        browser.evaluate(&format!("location.hash = 'prefix=/registry/&at={good}&name=cm/web'"));
        await_text(&mut browser, "#search .gone", web).await;
        await_text(&mut browser, "#plan", "create 17 keys").await;
        await_text(&mut browser, "#plan", "configmaps: 13").await;
        await_text(&mut browser, "#plan pre", &format!("netsy undelete --to={good} ")).await;
        await_text(&mut browser, "#plan pre", " --prefix=/registry/").await;
        await_text(&mut browser, "#tree", "configmaps/shop/").await;
        click(&mut browser, "#plan", web).await;
        await_text(&mut browser, "#versions", "by 127.0.0.1, ConfigMap, manager kubectl-edit").await;
        await_text(&mut browser, "#versions .added", "nginx:1.30").await;
        await_text(&mut browser, "#plan pre", &format!(" -- {web}")).await;

        browser.emulate_screen(360, 740, "dark");
        assert_eq!(browser.evaluate("document.documentElement.scrollWidth"), 360);
        let requested = browser.requested();
        assert!(requested.iter().all(|url| url.starts_with(&origin) || url.starts_with("data:")), "{requested:?}");
        let errors = browser.console_errors();
        assert!(errors.is_empty(), "{errors:#?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_command_for_one_request_leaves_the_deletes_that_followed_it() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        for half in [0..100, 100..200] {
            put_all(&client, half.map(|number| (format!("/app/a{number}"), String::new())).collect()).await;
        }
        client.put("/app/obsolete", "").await;
        client.delete_range(delete_range("/app/a", "/app/b")).await.unwrap();
        client.delete("/app/obsolete").await;

        let _ui = open(&mut browser, &nodes, &[]).await;
        click(&mut browser, "#deletions", "200 keys below \"/app/\"").await;
        await_text(&mut browser, "#plan", "create 200 keys").await;
        run_plan(&mut browser, &nodes, "Undeleted 200 keys.").await;
        assert!(client.get("/app/obsolete").await.is_none());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_reload_and_the_latest_point_show_the_writes_since_the_page_opened() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        client.put("/app/first", "").await;
        client.delete("/app/first").await;
        let _ui = open(&mut browser, &nodes, &[]).await;
        await_text(&mut browser, "#deletions .chosen", "/app/first").await;

        client.put("/app/second", "").await;
        client.delete("/app/second").await;
        browser.evaluate("location.reload()");
        await_text(&mut browser, "#deletions .chosen", "/app/second").await;

        let revision = client.put("/app/third", "").await;
        click(&mut browser, "#timeline", "Latest").await;
        await_text(&mut browser, "#tree", &format!("1 key, 10 B at revision {revision} ")).await;
        let revision = client.put("/app/fourth", "").await;
        submit(&mut browser, "point", "latest").await;
        await_text(&mut browser, "#tree", &format!("at revision {revision} ")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_deleted_key_that_the_search_finds_has_its_own_undelete() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        let (plain, config) = ("/app/plain", "/registry/configmaps/shop/web");
        client.put(plain, "value").await;
        client.delete(plain).await;
        let intact = object("ConfigMap", "helm", json!({}));
        client.put(config, intact.as_str()).await;
        client
            .put(config, intact.replace("\"namespace\"", r#""deletionTimestamp":"2027-01-05T10:00:00Z","namespace""#))
            .await;
        client.delete(config).await;
        // The page opens on this deletion, before which both keys were already gone.
        client.put("/app/later", "").await;
        client.delete("/app/later").await;

        let _ui = open(&mut browser, &nodes, &[]).await;
        for (key, value) in [(plain, "value"), (config, intact.as_str())] {
            open_key(&mut browser, key).await;
            await_text(&mut browser, "#plan", "create 1 key").await;
            let versions = await_text(&mut browser, "#versions", key).await;
            assert_eq!(versions.as_str().unwrap().matches("Revert to this version").count(), 1, "none is terminating");
            run_plan(&mut browser, &nodes, "Undeleted 1 key.").await;
            assert_eq!(client.get(key).await.unwrap().value, value);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_search_offers_the_older_history_until_it_has_read_all() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started_with_snapshots_held(FREQUENT_SNAPSHOTS).await;
        client.put("/app/old", "value").await;
        client.delete("/app/old").await;
        client.compact(client.put("/app/new", "").await, true).await.unwrap();
        write_until(&nodes, &client, || manifests(&nodes.store()).len() >= 2).await;

        let _ui = open(&mut browser, &nodes, &["--since", &client.revision().await.to_string()]).await;
        submit(&mut browser, "name", "/app/old").await;
        await_text(&mut browser, "#search", "No key in the newest part of the history").await;
        while browser.evaluate("document.getElementById('older').hidden") == false {
            click(&mut browser, "#search", "Read older history").await;
        }
        click(&mut browser, "#search", "/app/old").await;
        run_plan(&mut browser, &nodes, "Undeleted 1 key.").await;

        submit(&mut browser, "name", "/app/never").await;
        assert_eq!(await_text(&mut browser, "#search", "No key").await, "No key has these words.");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_version_has_its_revert_beside_the_plan() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        for value in ["first", "second", "third"] {
            client.put("/app/config", value).await;
            client.put("/app/other", value).await;
        }

        let _ui = open(&mut browser, &nodes, &[]).await;
        open_key(&mut browser, "/app/config").await;
        for (row, label, value) in [
            (1, "Undo this change", "second"),
            (3, "Revert to this version", "first"),
            (2, "Revert to this version", "second"),
            (2, "Undo this and later changes", "first"),
        ] {
            click(&mut browser, &format!("#versions div:nth-child({row} of .version)"), label).await;
            let top = browser.evaluate("document.querySelector('#plan pre').getBoundingClientRect().top");
            assert!((0.0..800.0).contains(&top.as_f64().unwrap()), "the command is out of sight at {top}");
            run_plan(&mut browser, &nodes, "Reverted 1 key.").await;
            assert_eq!(client.get("/app/config").await.unwrap().value, value, "{label}");
        }
        assert_eq!(client.get("/app/other").await.unwrap().value, "third");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_long_number_keeps_every_digit() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        let starts = ["123456789012345678", "-999999999999999999", "0.123456789012345678"];
        for digit in [1, 2] {
            let numbers = starts.map(|start| format!("{start}{digit}")).join(",");
            client.put("/app/ids", format!(r#"{{"round":{digit},"ids":[{numbers}]}}"#)).await;
        }

        let _ui = open(&mut browser, &nodes, &[]).await;
        open_key(&mut browser, "/app/ids").await;
        click(&mut browser, "#versions", "Value").await;
        for (position, start) in starts.iter().enumerate() {
            await_text(&mut browser, "#versions", &format!("ids[{position}]- {start}1+ {start}2")).await;
            await_text(&mut browser, "#versions pre", &format!(" {start}2")).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_time_of_a_change_is_a_point_that_includes_it() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        for value in ["first", "second", "third"] {
            client.put("/app/config", value).await;
            // Gives each write a timestamp of its own.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        client.delete("/app/config").await;

        let _ui = open(&mut browser, &nodes, &[]).await;
        let time_in = |text: Value| text.as_str().unwrap().split(['(', ')']).nth(1).unwrap().to_owned();
        let planned = time_in(await_text(&mut browser, "#plan p", "To revision").await);
        let deleted = await_text(&mut browser, "#deletions td", "Z").await;
        submit(&mut browser, "point", deleted.as_str().unwrap()).await;
        await_text(&mut browser, "#tree", "0 keys, 0 B at revision 5 ").await;
        submit(&mut browser, "point", &planned).await;
        await_text(&mut browser, "#tree", "at revision 4 ").await;

        let second = time_in(await_text(&mut browser, "#versions div:nth-child(3 of .version) p", "revision 3").await);
        submit(&mut browser, "point", &second).await;
        await_text(&mut browser, "#tree", "at revision 3 ").await;
        for command in [
            &["get", "/app/config", "--at", &second][..],
            &["diff", "1", &second],
            &["revert", "/app/config", "--dry-run", "--to", &second],
            &["undelete", "/app/config", "--dry-run", "--to", &second],
        ] {
            let output = on(&nodes, command).unwrap();
            assert!(output.contains(&format!("revision 3 ({second})")), "{command:?}: {output}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_search_and_the_prefix_take_a_key_as_the_page_prints_it() {
        let Some(mut browser) = browser() else { return };
        let (nodes, client) = started(1, "").await;
        let odd: &[u8] = b"it's \"$HOME\" & C:\\new%41\n\t\x1b\xe2\x80\xae\xc3\xa9\xff";
        let long = format!("long-{}", "é".repeat(300));
        for key in [odd, long.as_bytes()] {
            client.put(key, "value").await;
        }

        let _ui = open(&mut browser, &nodes, &[]).await;
        let printed = browser.evaluate("[...document.querySelectorAll('#tree td button')].map(key => key.textContent)");
        assert_eq!(printed[1], r#"it\'s \"$HOME\" & C:\\new%41\n\t\u{1b}\u{202e}é\xff"#);
        for key in printed.as_array().unwrap().iter().map(|key| key.as_str().unwrap()) {
            for typed in [key.to_owned(), format!("\"{key}\"")] {
                submit(&mut browser, "name", &typed).await;
                assert_eq!(await_text(&mut browser, "#search", "").await, key);
                submit(&mut browser, "prefix", &typed).await;
                await_text(&mut browser, "#tree", "1 key, ").await;
            }
        }

        // A hundred keys that sort before it have the same words.
        put_all(&client, (0..100).map(|number| (format!("/a/z{number}"), String::new())).collect()).await;
        client.put("/z", "").await;
        click(&mut browser, "header", "Read the bucket again").await;
        submit(&mut browser, "name", "/z").await;
        assert_eq!(await_text(&mut browser, "#search button", "/").await, "/z");
    }
}
