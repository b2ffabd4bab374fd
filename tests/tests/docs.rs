//! Types every block of the manual on [`Machines`], and compares the output with the page.
//!
//! A `console` block has commands. Any other block names a file after its language, and is added to
//! this file on the machine of the last command.
//!
//! What a page takes for granted, such as a running cluster or a lost machine, is in its *scene*,
//! `tests/fixtures/manual/DIR/PAGE.txt`. So are checks that the reader need not see. There, a line `@ TEXT` says that
//! the next commands run when the reader comes to this text, and a bare `@` stands for the end.
//!
//! `scripts/upgrade` sets `KEYHOLE_PREVIOUS_MANUAL` to a directory with the previous release's `README.md`,
//! `docs` and `scenes`. Those pages must give the same exit codes and values, but messages may differ.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keyhole_tests::manual::Machines;
use keyhole_tests::transcript::{Block, HOST_NAME, Step, blocks};
use regex::Regex;

/// Blocks that this test does not type. CI runs the demo and the tests, `install/newcomer.rs` builds and
/// installs the package, and `containers/swarm.rs` types the lines for a Swarm.
const TESTED_ELSEWHERE: [&str; 7] = [
    "sudo apt update ",
    "apt install -y docker-compose ",
    "scripts/demo ",
    "scripts/test ",
    "scripts/package ",
    "apt update && apt install ",
    "alias docker=",
];
/// `scripts/test-kubernetes` types the pages with this name.
const IN_KUBERNETES: &str = "/kubernetes.md";
/// Read-only commands. A person would type them later than this test does, so they are retried for
/// a while.
const READ_ONLY_COMMANDS: &str = r"^(\w+=\S+ )?(journalctl|tail|\S+( \w+)? (ls|status|tail))\b";

/// Commands of Keyhole that print a delivered value, or a field for scripts.
const PRINTS_VALUES: &str = r"keyhole (run|dev|docker .*(run|exec)) |--format|\{\{";

fn previous_manual() -> Option<PathBuf> {
    std::env::var_os("KEYHOLE_PREVIOUS_MANUAL").map(PathBuf::from)
}

fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("it is a member of the workspace").to_owned()
}

fn runs_elsewhere(block: &Block) -> bool {
    TESTED_ELSEWHERE.iter().any(|start| block.text.starts_with(start))
}

enum Action {
    Type(Step),
    /// A command of the scene, whose output no reader sees.
    Prepare(Step),
    Save {
        file: String,
        text: String,
    },
}

/// The commands of a scene, each with the line of the page before which it runs.
fn scene(name: &str, page: &str) -> Vec<(usize, Action)> {
    let name = Path::new(name.trim_start_matches("docs/")).with_extension("txt");
    let scenes = previous_manual().map(|dir| dir.join("scenes"));
    let path = scenes.unwrap_or_else(|| root().join("tests/fixtures/manual")).join(name);
    let scene = format!("\n{}", fs::read_to_string(path).unwrap_or_default());
    let mut actions = Vec::new();
    let mut at = 0;
    for part in scene.split("\n@").skip(1) {
        let (mark, text) = part.split_once('\n').unwrap();
        at = match mark.trim() {
            "" => page.len(),
            mark => at + page[at..].find(mark).unwrap_or_else(|| panic!("the page lacks '{mark}'")),
        };
        let line = page[..at].matches('\n').count() + 1;
        for mut step in (Block { line, language: String::new(), text: text.to_owned() }).steps() {
            if step.output.is_empty() {
                step.output.push("...".to_owned());
            }
            actions.push((line, Action::Prepare(step)));
        }
    }
    actions
}

fn check(name: &str) {
    let path = previous_manual().unwrap_or_else(root).join(name);
    if previous_manual().is_some() && !path.exists() {
        return;
    }
    let page = fs::read_to_string(path).unwrap();
    let mut actions = scene(name, &page);
    for block in blocks(&page).into_iter().filter(|block| !runs_elsewhere(block)) {
        if let Some((_, file)) = block.language.split_once(' ') {
            actions.push((block.line, Action::Save { file: file.to_owned(), text: block.text }));
        } else {
            assert_eq!(block.language, "console", "{name}:{}: nobody types this block", block.line);
            actions.extend(block.steps().into_iter().map(|step| (step.line, Action::Type(step))));
        }
    }
    actions.sort_by_key(|(line, _)| *line);
    let mut machines = Machines::default();
    let mut host = HOST_NAME.to_owned();
    let mut hidden = Vec::new();
    for (line, action) in actions {
        match action {
            Action::Save { file, text } => machines.append(&host, &file, &text),
            Action::Type(ref step) | Action::Prepare(ref step) => {
                let location = format!("{name}:{line}");
                let said = type_step(&mut machines, step, &location);
                if matches!(action, Action::Type(_)) && previous_manual().is_none() {
                    hidden.extend(
                        step.hidden_warnings(&said)
                            .iter()
                            .map(|text| format!("{location}: {text}")),
                    );
                }
                host.clone_from(&step.host);
            }
        }
    }
    assert!(hidden.is_empty(), "the page hides these warnings:\n{}", hidden.join("\n"));
}

/// Whether a line of a page's output shows that its command fails.
fn is_error(line: &str) -> bool {
    (line.starts_with("keyhole: ") && !line.starts_with("keyhole: warning: "))
        || line.starts_with("cat: ")
        || line.contains("\"error\"")
}

fn type_step(machines: &mut Machines, step: &Step, location: &str) -> String {
    let Step { host, command, output, .. } = step;
    let looks =
        Regex::new(READ_ONLY_COMMANDS).unwrap().is_match(command) && !command.contains("--wait");
    let should_fail = output.iter().any(|line| is_error(line));
    let is_previous = previous_manual().is_some();
    let may_be_reworded = is_previous
        && command.contains("keyhole ")
        && !Regex::new(PRINTS_VALUES).unwrap().is_match(command);
    let start = Instant::now();
    loop {
        let finished = if is_previous {
            machines.run_ignoring_failures(host, command)
        } else {
            machines.run(host, command)
        };
        let is_last_try = !looks || start.elapsed() > Duration::from_secs(30);
        // With a higher exit code, the command fails in another way, such as for an unknown option.
        let is_reworded = may_be_reworded && is_last_try && matches!(finished.code, 0 | 1);
        if should_fail == (finished.code != 0)
            && (step.matches_output(&finished.stdout) || is_reworded)
        {
            println!("{:5.1} s {host}# {command}", start.elapsed().as_secs_f32());
            return finished.stdout;
        }
        if is_last_try {
            let expected = output.join("\n");
            panic!(
                "{location}: {host}# {command}\n{}{}--- exit code {}; expected:\n{expected}",
                finished.stdout, finished.stderr, finished.code
            );
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}

macro_rules! pages {
    ($($test:ident: $page:literal,)*) => {
        const TYPED: &[&str] = &[$($page),*];
        $(#[test]
        #[ignore = "needs root"]
        fn $test() {
            check($page);
        })*
    };
}

pages! {
    readme: "README.md",
    start_tutorial: "docs/start/tutorial.md",
    start_install: "docs/start/install.md",
    apps_compose: "docs/apps/compose.md",
    apps_docker: "docs/apps/docker.md",
    apps_environment_variables: "docs/apps/environment-variables.md",
    apps_podman: "docs/apps/podman.md",
    apps_rootless: "docs/apps/rootless.md",
    apps_swarm: "docs/apps/swarm.md",
    apps_systemd: "docs/apps/systemd.md",
    apps_window: "docs/apps/window.md",
    apps_templates: "docs/apps/templates.md",
    rotate_canary: "docs/rotate/canary.md",
    rotate_certificates: "docs/rotate/certificates.md",
    rotate_compose_database: "docs/rotate/compose-database.md",
    rotate_database_passwords: "docs/rotate/database-passwords.md",
    rotate_keys_and_certificates: "docs/rotate/keys-and-certificates.md",
    rotate_lets_encrypt: "docs/rotate/lets-encrypt.md",
    rotate_reload: "docs/rotate/reload.md",
    rotate_health_checks: "docs/rotate/health-checks.md",
    rotate_rotate_and_roll_back: "docs/rotate/rotate-and-roll-back.md",
    migrate_export: "docs/migrate/export.md",
    migrate_import: "docs/migrate/import.md",
    migrate_services_from_git: "docs/migrate/services-from-git.md",
    migrate_sync: "docs/migrate/sync.md",
    production_ansible: "docs/production/ansible.md",
    production_autoscaling: "docs/production/autoscaling.md",
    production_environments: "docs/production/environments.md",
    production_one_server: "docs/production/one-server.md",
    production_walkthrough: "docs/production/walkthrough.md",
    operate_audit_log: "docs/operate/audit-log.md",
    operate_keys: "docs/operate/keys.md",
    operate_machines: "docs/operate/machines.md",
    operate_move: "docs/operate/move.md",
    operate_pipelines: "docs/operate/pipelines.md",
    operate_single_sign_on: "docs/operate/single-sign-on.md",
    operate_status: "docs/operate/status.md",
    operate_uninstall: "docs/operate/uninstall.md",
    operate_upgrade: "docs/operate/upgrade.md",
    operate_users: "docs/operate/users.md",
    troubleshoot_break_in: "docs/troubleshoot/break-in.md",
    troubleshoot_disaster_recovery: "docs/troubleshoot/disaster-recovery.md",
    troubleshoot_lost_manager: "docs/troubleshoot/lost-manager.md",
    troubleshoot_lost_node: "docs/troubleshoot/lost-node.md",
    troubleshoot_lost_quorum: "docs/troubleshoot/lost-quorum.md",
    troubleshoot_symptoms: "docs/troubleshoot/symptoms.md",
    reference_audit_log: "docs/reference/audit-log.md",
    reference_auto_unlock: "docs/reference/auto-unlock.md",
    reference_backups: "docs/reference/backups.md",
    reference_commands: "docs/reference/commands.md",
    reference_containers: "docs/reference/containers.md",
    reference_installation: "docs/reference/installation.md",
    reference_keys: "docs/reference/keys.md",
    reference_mistakes: "docs/reference/mistakes.md",
    reference_rotation: "docs/reference/rotation.md",
    reference_rotator: "docs/reference/rotator.md",
    reference_settings: "docs/reference/settings.md",
    spec_plugins: "docs/spec/plugins.md",
}

/// The path and the text of each document.
fn documents(root: &Path) -> Vec<(PathBuf, String)> {
    let docs = root.join("docs");
    let chapters = fs::read_dir(&docs)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir());
    let files = chapters.chain([root.to_owned(), docs]).flat_map(|dir| fs::read_dir(dir).unwrap());
    let pages = files
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension() == Some("md".as_ref()));
    pages.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn no_block_is_untested_or_deletes_a_cluster() {
    let root = previous_manual().unwrap_or_else(root);
    for (path, page) in documents(&root) {
        let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
        // A page that this release has dropped has no test of its own, but people have followed it.
        if previous_manual().is_some() && !self::root().join(name).exists() {
            check(name);
            continue;
        }
        let mut prose = page.clone();
        for block in blocks(&page) {
            let is_picture = name == "docs/ARCHITECTURE.md" && block.language.is_empty();
            assert!(
                TYPED.contains(&name)
                    || name.ends_with(IN_KUBERNETES)
                    || is_picture
                    || runs_elsewhere(&block),
                "{name}:{}: nobody types it",
                block.line
            );
            for words in ["rm -r", "kill %", "until "] {
                assert!(
                    !block.text.contains(words),
                    "{name}:{}: '{words}' belongs into the scene",
                    block.line
                );
            }
            prose = prose.replace(&block.text, "");
        }
        assert!(!prose.contains("\n\n    "), "{name}: nobody types an indented block");
    }
}

fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with("##"));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|letter: char| !letter.is_alphanumeric() && letter != '-', "")
    };
    headings.map(anchor).collect()
}

#[test]
fn every_link_resolves() {
    let link = Regex::new(r"\]\(([^):#]*)#?([^):]*)\)").unwrap();
    let mut broken = Vec::new();
    for (path, page) in documents(&root()) {
        for (whole, [file, anchor]) in link.captures_iter(&page).map(|found| found.extract()) {
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            let has_anchor =
                || anchors(&fs::read_to_string(&target).unwrap()).contains(&anchor.into());
            if !target.exists() || !anchor.is_empty() && !has_anchor() {
                broken.push(format!("{}: {whole}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_page_is_in_the_index() {
    let index = fs::read_to_string(root().join("docs/README.md")).unwrap();
    for (path, _) in documents(&root()) {
        let Ok(name) = path.strip_prefix(root().join("docs")) else { continue };
        if !name.starts_with("adr") && name != Path::new("README.md") {
            assert!(index.contains(&format!("]({})", name.display())), "{}", name.display());
        }
    }
}

/// Messages, alerts and the chart name a page, and often one of its headings in quotes.
#[test]
fn every_reference_in_the_code_resolves() {
    let reference = Regex::new(r#"(?:['"]([A-Z][^'"\n]+)['"] in )?(docs/[\w/-]+\.md)"#).unwrap();
    let continuation = Regex::new(r"\\\n\s*").unwrap();
    let sources =
        ["cli", "domain", "manager", "node-fs", "packaging", "rotator", "scripts", "wire"];
    let mut paths = Vec::from(sources.map(|dir| root().join(dir)));
    let mut broken = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let Ok(text) = fs::read_to_string(&path) else { continue };
        if !text.contains("docs/") {
            continue;
        }
        for found in reference.captures_iter(&continuation.replace_all(&text, "")) {
            let heading = format!("# {}", found.get(1).map_or("", |heading| heading.as_str()));
            if !fs::read_to_string(root().join(&found[2])).is_ok_and(|page| page.contains(&heading))
            {
                broken.push(format!("{}: {}", path.display(), &found[0]));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn every_audit_action_is_documented() {
    let page = fs::read_to_string(root().join("docs/spec/audit-log.md")).unwrap();
    let (changes, _) = page.split_once("## Other events").unwrap();
    let code = fs::read_to_string(root().join("manager/audit/src/record/objects.rs")).unwrap();
    let action = Regex::new(r#"=> "([a-z]+\.[a-z.-]+)""#).unwrap();
    assert!(action.is_match(&code));
    for found in action.captures_iter(&code) {
        assert!(changes.contains(&format!("`{}`", &found[1])), "{}", &found[1]);
    }
}
