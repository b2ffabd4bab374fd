//! Types every block of the manual, and checks its links. [`scene`] explains how a page is typed.

pub(crate) mod scene;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use keyhole_tests::transcript::blocks;
use regex::Regex;

use self::scene::{Release, Scene, runs_elsewhere};

/// `scripts/test-kubernetes` types the pages with this name.
const IN_KUBERNETES: &str = "/kubernetes.md";

fn root() -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().expect("it is a member of the workspace").to_owned()
}

fn run_scene(name: &str) {
    let mut scenes = Scene::read_all(&root()).into_iter();
    scenes.find(|scene| scene.name == name).expect("the scene exists").run(Release::Current);
}

macro_rules! scenes {
    ($($test:ident: $scene:literal,)*) => {
        const SCENES: &[&str] = &[$($scene),*];
        $(#[test]
        #[ignore = "needs root"]
        fn $test() {
            run_scene($scene);
        })*
    };
}

scenes! {
    access_pipelines: "access/pipelines",
    access_single_sign_on: "access/single-sign-on",
    access_users: "access/users",
    audit_log_queries: "audit-log/queries",
    backups_create: "backups/create",
    backups_restore: "backups/restore",
    backups_single_server: "backups/single-server",
    break_in_response: "break-in/response",
    certificates_generated: "certificates/generated",
    certificates_lets_encrypt: "certificates/lets-encrypt",
    certificates_servers: "certificates/servers",
    coming_from_export: "coming-from/export",
    commands_options: "commands/options",
    compose_database_project: "compose-database/project",
    compose_plain: "compose/plain",
    compose_project: "compose/project",
    custom_sources_store: "custom-sources/store",
    database_passwords_extend_and_stop: "database-passwords/extend-and-stop",
    database_passwords_postgres: "database-passwords/postgres",
    database_passwords_redis: "database-passwords/redis",
    docker_podman: "docker/podman",
    docker_rootless: "docker/rootless",
    docker_volume: "docker/volume",
    environment_variables_examples: "environment-variables/examples",
    import_and_sync_import: "import-and-sync/import",
    import_and_sync_sync: "import-and-sync/sync",
    install_package: "install/package",
    install_uninstall: "install/uninstall",
    install_units: "install/units",
    keys_auto_unlock: "keys/auto-unlock",
    keys_own_ca: "keys/own-ca",
    keys_rotate: "keys/rotate",
    lost_machines_manager: "lost-machines/manager",
    lost_machines_node: "lost-machines/node",
    lost_machines_quorum: "lost-machines/quorum",
    machines_ansible: "machines/ansible",
    machines_autoscaling: "machines/autoscaling",
    machines_nodes: "machines/nodes",
    monitoring_status: "monitoring/status",
    production_environments: "production/environments",
    production_one_server: "production/one-server",
    production_three_managers: "production/three-managers",
    readme_rotation: "readme/rotation",
    rollouts_canary: "rollouts/canary",
    rollouts_health_checks: "rollouts/health-checks",
    rollouts_reload: "rollouts/reload",
    rotate_and_roll_back_grants: "rotate-and-roll-back/grants",
    rotate_and_roll_back_restore: "rotate-and-roll-back/restore",
    rotate_and_roll_back_rotate: "rotate-and-roll-back/rotate",
    service_files_apply: "service-files/apply",
    settings_key_file: "settings/key-file",
    swarm_scripts: "swarm/scripts",
    symptoms_applications: "symptoms/applications",
    systemd_running_processes: "systemd/running-processes",
    systemd_unit: "systemd/unit",
    templates_examples: "templates/examples",
    tutorial: "tutorial/tutorial",
    upgrade: "upgrade/upgrade",
    window_nginx: "window/nginx",
}

#[test]
fn every_scene_has_a_test_and_fits_its_page() {
    let scenes = Scene::read_all(&root());
    for scene in &scenes {
        assert!(!scene.part.is_empty(), "{} begins where another scene does", scene.name);
        // This panics if a mark is missing from the page.
        scene.preparations();
    }
    let found = BTreeSet::from_iter(scenes.iter().map(|scene| scene.name.as_str()));
    assert_eq!(found, BTreeSet::from_iter(SCENES.iter().copied()));
}

/// The path and the text of each document.
fn documents(root: &Path) -> Vec<(PathBuf, String)> {
    let docs = root.join("docs");
    let chapters = fs::read_dir(&docs)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.is_dir());
    let others = [root.to_owned(), root.join("tests"), root.join("scripts"), docs];
    let files = chapters.chain(others).flat_map(|dir| fs::read_dir(dir).unwrap());
    let pages = files
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension() == Some("md".as_ref()));
    pages.map(|path| (path.clone(), fs::read_to_string(path).unwrap())).collect()
}

#[test]
fn no_block_is_untested_or_deletes_a_cluster() {
    let root = root();
    let scenes = Scene::read_all(&root);
    for (path, page) in documents(&root) {
        let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
        // The first scene of a page begins at its top, so its scenes cover all of it.
        let has_scenes = scenes.iter().any(|scene| scene.path == name && scene.part.start == 0);
        let mut prose = page.clone();
        for block in blocks(&page) {
            let is_picture = name == "docs/ARCHITECTURE.md" && block.language.is_empty();
            assert!(
                has_scenes || name.ends_with(IN_KUBERNETES) || is_picture || runs_elsewhere(&block),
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
        if name != Path::new("README.md") {
            assert!(index.contains(&format!("]({})", name.display())), "{}", name.display());
        }
    }
}

/// Messages, comments and the chart name a page, and often one of its headings, in quotes or as an anchor.
#[test]
fn every_reference_in_the_code_resolves() {
    let reference =
        Regex::new(r#"(?:['"]([A-Z][^'"\n]+)['"] in )?(docs/[\w/-]+\.md)(?:#([\w-]+))?"#).unwrap();
    let continuation = Regex::new(r"\\\n\s*").unwrap();
    let sources = [
        "Cargo.toml",
        "cli",
        "domain",
        "http",
        "manager",
        "node-fs",
        "packaging",
        "rotator",
        "scripts",
        "tests",
        "wire",
    ];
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
            let page = fs::read_to_string(root().join(&found[2])).unwrap_or_default();
            let has_anchor =
                found.get(3).is_none_or(|anchor| anchors(&page).contains(&anchor.as_str().into()));
            if !page.contains(&heading) || !has_anchor {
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
