//! What the rotator does to the files of Redis.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use keyhole_domain::rotator::MAY_STILL_ACCEPT;
use keyhole_rotator::contract::{EndRequest, ListRequest, MakeRequest};

use crate::server::{Kind, Server};
use crate::{Source, run};

fn source(server: &Server) -> Source {
    Source { kind: Kind::Redis, settings: server.settings() }
}

fn request(source: &Source, number: u32) -> MakeRequest {
    MakeRequest {
        run: run(number),
        keep: Vec::new(),
        known: vec!["a".into()],
        now: false,
        check: false,
        settings: source.settings.clone(),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Redis"]
async fn a_rotation_saves_the_aclfile_and_a_check_does_not() {
    let server = Server::start(Kind::Redis);
    let source = source(&server);
    let users = || fs::read_to_string(server.dir.path().join("server/users.acl")).unwrap();
    let before = users();

    let listed = source.list().await;
    assert!(listed.problems.is_empty() && listed.reminders.is_empty(), "{listed:?}");
    let made = source.call(&MakeRequest { check: true, ..request(&source, 1) }).await.unwrap();
    let settings = server.settings();
    let end = EndRequest { id: made.id, run: run(1), now: false, check: true, settings };
    source.call(&end).await.unwrap();
    assert_eq!(users(), before);

    let made = source.make(2, &[]).await.unwrap();
    server.as_root("ACL LOAD");
    assert!(server.accepts_login(made.value.as_slice()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Redis"]
async fn without_an_aclfile_only_a_leak_changes_passwords_and_only_in_memory() {
    let server = Server::start_redis_without_acl_file();
    let source = source(&server);
    let configuration = || fs::read_to_string(server.dir.path().join("server/redis.conf")).unwrap();
    let before = configuration();
    let current = source.call(&MakeRequest { check: true, ..request(&source, 1) }).await.unwrap();

    assert!(source.list().await.problems.concat().contains("has no aclfile"));
    server.as_root("ACL SETUSER keyhole -config|get +config|rewrite");
    let reminder = source.list().await.reminders.concat();
    assert!(reminder.contains("+config|get") && reminder.contains("redis.conf"), "{reminder}");

    let error = source.make(2, &["a"]).await.unwrap_err().to_string();
    assert!(error.contains("has no aclfile") && error.contains("redis.conf"), "{error}");
    assert_eq!(source.list().await.servers.concat().len(), 1);
    assert!(server.accepts_login(current.value.as_slice()));

    let urgent = MakeRequest { now: true, keep: vec!["a".into()], ..request(&source, 3) };
    let new = source.call(&urgent).await.unwrap();
    let warnings = source.end_with_answer(3, "a", true).await.unwrap().warnings.concat();
    assert!(warnings.starts_with(MAY_STILL_ACCEPT) && warnings.contains("aclfile"), "{warnings}");
    assert!(!server.accepts_login(current.value.as_slice()));
    assert!(server.accepts_login(new.value.as_slice()));
    assert_eq!(configuration(), before);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Redis"]
async fn a_redis_that_cannot_save_its_users_gets_no_password() {
    let server = Server::start(Kind::Redis);
    fs::set_permissions(server.dir.path().join("server"), fs::Permissions::from_mode(0o500))
        .unwrap();
    let error = source(&server).make(1, &[]).await.unwrap_err();
    assert!(error.to_string().contains("cannot save its aclfile"), "{error}");
    assert!(source(&server).list().await.servers.concat().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Redis"]
async fn an_unsaved_revocation_is_a_problem_until_it_is_saved() {
    let server = Server::start(Kind::Redis);
    let source = source(&server);
    let set_mode = |mode| {
        fs::set_permissions(server.dir.path().join("server"), fs::Permissions::from_mode(mode))
            .unwrap();
    };
    let settings = server.settings();
    let catch_up =
        ListRequest { known: Vec::new(), try_wrong_password: false, may_save: true, settings };
    let leaked = source.make(1, &[]).await.unwrap();

    set_mode(0o500);
    let urgent = MakeRequest { now: true, keep: vec!["a".into()], ..request(&source, 2) };
    let new = source.call(&urgent).await.unwrap();
    source.end(2, "a", true).await.unwrap();
    let problems = source.call(&catch_up).await.unwrap().problems.concat();
    assert!(problems.contains("cannot save its aclfile"), "{problems}");

    set_mode(0o700);
    assert!(source.list().await.problems.concat().contains("has not saved its users"));
    assert!(source.call(&catch_up).await.unwrap().problems.is_empty());
    server.as_root("ACL LOAD");
    assert!(source.list().await.problems.is_empty());
    assert!(
        server.accepts_login(new.value.as_slice())
            && !server.accepts_login(leaked.value.as_slice())
    );
}
