//! Every page with several managers, while a node, a manager and then the quorum are lost.

use keyhole_tests::browser::Browser;
use keyhole_tests::{Cluster, NodeOptions};
use rustix::process::Signal;

use super::{Ui, check_layout, reader};

/// Each page except the overview, with a text that only a working one has.
const PAGES: [(&str, &str); 8] = [
    ("/secrets", "db_password"),
    ("/secrets/db_password", "Who has access"),
    ("/services", "shop"),
    ("/services/shop", "After a rotation"),
    ("/nodes", "web-1"),
    ("/nodes/web-2", "Secrets it has received"),
    ("/search?q=db_", "db_password"),
    ("/history", "secret.create"),
];

fn expect(browser: &mut Browser, ui: &Ui, pages: &[(&str, &str)]) {
    for (path, text) in pages {
        browser.open(&ui.address(path));
        browser.wait_for_text(text);
    }
}

#[test]
#[ignore = "needs root"]
fn no_page_looks_healthy_without_evidence() {
    let mut managers = Cluster::start_many(3);
    let mut leader = managers.swap_remove(Cluster::leader(&managers));
    let own = managers.remove(0);
    own.create_secrets(["db_password".to_owned(), "unused".to_owned()], b"v");
    own.ok(["service", "create", "--any-node", "shop", "--secret", "db_password"]);
    let mut nodes = ["web-1", "web-2"].map(|name| {
        let args = vec![format!("--hostname={name}")];
        leader.node_with(NodeOptions { args, ..NodeOptions::default() })
    });
    let _programs = nodes.each_ref().map(|node| reader(node, "shop", "read"));
    let severities =
        || own.ok(["status", "--format", "{{range .Problems}}{{.Kind}}={{.Severity}} {{end}}"]);

    // The web UI asks a follower.
    let ui = Ui::for_cluster(&own);
    let mut browser = Browser::start(own.test_env());
    browser.open(&ui.address("/"));
    let page = browser.wait_for_text("1 warning");
    for text in ["! warning backup", "○ note not used", "✓ leader"] {
        assert!(page.contains(text), "{text} in {page}");
    }
    assert!(severities().contains("backup=warning not_used=note"));
    let healthy = [
        ("/secrets", "2 of 2 read"),
        ("/services", "✓ 2 healthy"),
        ("/nodes/web-2", "db_password: version 1"),
        ("/history", "shop on web-2"),
    ];
    expect(&mut browser, &ui, &healthy);

    nodes[1].stop(Signal::KILL);
    let offline = [
        ("/", "offline"),
        ("/secrets", "1 of 2 unknown"),
        ("/secrets/db_password", "? 1 unknown"),
        ("/services", "1 task unknown"),
        ("/services/shop", "db_password: unknown"),
        ("/nodes", "web-2 ! offline"),
        ("/nodes/web-2", "! offline"),
        ("/history", "node web-2 is offline, and may have unreported reads"),
    ];
    expect(&mut browser, &ui, &offline);
    assert!(!ui.updates("/nodes/web-2").nth(1).unwrap().contains("healthy"));

    leader.stop(Signal::KILL);
    expect(&mut browser, &ui, &[("/", "unreachable"), ("/history", "is unreachable")]);
    expect(&mut browser, &ui, &PAGES);

    managers[0].stop(Signal::KILL);
    browser.open(&ui.address("/"));
    let page = browser.wait_for_text("The cluster has no quorum");
    assert!(page.contains("This page is incomplete") && !page.contains('✓'), "{page}");
    browser.wait_for_text_in(".problems li", "critical no quorum");
    check_layout(&mut browser, "no-quorum");
    assert!(severities().starts_with("no_quorum=critical"));
    assert_eq!(own.keyhole(["status", "--check"]).code, 2);
    // A manager waits some seconds for a leader, so all pages ask at once.
    for (path, mut updates) in PAGES.map(|(path, _)| (path, ui.updates(path))) {
        let page = updates.next().unwrap();
        assert!(page.contains("The managers are not responding"), "{path}: {page}");
    }

    browser.open(&ui.address("/services/shop"));
    managers[0].resume();
    browser.wait_for_text("After a rotation");
}
