//! Jobs that share one runner, and its home directory.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use keyhole_tests::{CommandOutput, keyhole_binary, run};
use serde_json::json;

use super::{DEPLOY, Team, assert_says};

struct Job<'a> {
    team: &'a Team,
    home: &'a Path,
    variables: String,
}

impl Job<'_> {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(keyhole_binary());
        command.env_clear().env("HOME", self.home).current_dir(&self.team.dir);
        command.envs(self.variables.split(' ').filter_map(|pair| pair.split_once('=')));
        command.args(line.split_whitespace());
        command
    }

    fn keyhole(&self, line: &str) -> CommandOutput {
        run(self.command(line), b"")
    }

    fn login(&self, branch: &str, options: &str) -> Command {
        let address = self.team.managers[0].address();
        let mut login =
            self.command(&format!("login deploy --ca ca.crt --managers {address} {options}"));
        let token = self.team.token(json!({}), json!({"ref": format!("refs/heads/{branch}")}));
        login.env("KEYHOLE_ID_TOKEN", token);
        login
    }
}

fn log_in_together(jobs: &[Job<'_>], options: &str) {
    let logins = Vec::from_iter(jobs.iter().map(|job| job.login("main", options)));
    thread::scope(|scope| {
        for login in logins {
            scope.spawn(move || {
                let output = run(login, b"");
                assert_eq!((output.code, output.stderr.as_str()), (0, ""));
            });
        }
    });
}

#[test]
#[ignore = "needs root"]
fn eight_overlapping_jobs_each_change_only_their_own_cluster() {
    let teams = [Team::start(1), Team::start(1)];
    teams.iter().for_each(|team| team.bind(DEPLOY));
    let home = &teams[0].dir;
    let jobs = Vec::from_iter((0..8).map(|number| {
        let temp = home.join(format!("temp-{number}"));
        fs::create_dir(&temp).unwrap();
        let variables = match number {
            0..4 => format!("GITHUB_ACTIONS=true GITHUB_RUN_ID=1 RUNNER_TEMP={}", temp.display()),
            _ => format!("GITLAB_CI=true CI_JOB_ID={number}"),
        };
        Job { team: &teams[number % 2], home, variables }
    }));
    for options in ["", "--context other"] {
        log_in_together(&jobs, options);
        for (number, job) in jobs.iter().enumerate() {
            assert_says(&job.keyhole(&format!("secret apply --generate web-{number}")), 0, "");
        }
    }
    let names = |team: &Team| team.managers[0].ok(["secret", "ls", "--format", "{{.Name}}"]);
    assert_eq!(names(&teams[0]), "web-0\nweb-2\nweb-4\nweb-6\n");
    assert_eq!(names(&teams[1]), "web-1\nweb-3\nweb-5\nweb-7\n");
}

#[test]
#[ignore = "needs root"]
fn a_job_without_a_token_gets_its_own_platforms_advice() {
    let team = Team::start(1);
    team.bind(DEPLOY);
    for (forgejo, advice) in [("false", "id-token: write"), ("true", "enable-openid-connect")] {
        let mut login = team.login("job", "deploy");
        login.env("GITHUB_ACTIONS", "true").env("FORGEJO_ACTIONS", forgejo);
        assert_says(&run(login, b""), 1, advice);
    }
}

#[test]
#[ignore = "needs root"]
fn a_refused_job_gets_no_other_credentials() {
    let team = Team::start(1);
    team.bind(DEPLOY);
    team.create("key --out key.toml");
    let job = |variables: &str| Job {
        team: &team,
        home: &team.dir,
        variables: format!("GITLAB_CI=true {variables}"),
    };
    let shell = job("");
    assert_says(&shell.keyhole("context create key --from key.toml"), 0, "");
    assert_says(&shell.keyhole("context use key"), 0, "");
    let shared = |id: u32| job(&format!("CI_JOB_ID={id} KEYHOLE_CONTEXT_DIR=shared"));
    log_in_together(&Vec::from_iter((10..18).map(shared)), "");
    log_in_together(&[job("CI_JOB_ID=1"), job("CI_JOB_ID=1")], "");

    for refused in
        [job("CI_JOB_ID=2"), job("CI_JOB_ID=3 KEYHOLE_CONTEXT=key"), shared(4), job("CI_JOB_ID=1")]
    {
        assert_says(&run(refused.login("feature", ""), b""), 1, "does not have the claims");
        assert_says(&refused.keyhole("secret ls"), 1, "login for context");
    }
    assert_says(&job("CI_JOB_ID=2").keyhole("--context key secret ls"), 0, "");
    assert_says(&job("CI_JOB_ID=8").keyhole("login no/name"), 1, "name");
    assert_says(&job("CI_JOB_ID=8").keyhole("secret ls"), 1, "login has failed");
    for inherited in ["KEYHOLE_CONTEXT=key", "KEYHOLE_HOST=unix:///manager.sock"] {
        let output = job(&format!("CI_JOB_ID=2 {inherited}")).keyhole("secret ls");
        assert_says(&output, 1, "selects other credentials");
    }
    log_in_together(&[job("CI_JOB_ID=6"), shared(7)], "--context key");
    for _ in 0..2 {
        assert_says(&job("CI_JOB_ID=6").keyhole("context rm -f key"), 0, "key");
        assert_says(&job("CI_JOB_ID=6").keyhole("secret ls"), 1, "was removed");
    }
    assert_eq!(shared(5).keyhole("context show").stdout, "deploy\n");
    assert_says(&shared(5).keyhole("secret ls"), 0, "");
    assert_eq!(shell.keyhole("context show").stdout, "key\n");
}

#[test]
#[ignore = "needs root"]
fn a_job_on_a_runner_with_logins_uses_only_the_context_that_it_has_chosen() {
    let team = Team::start(1);
    team.bind(DEPLOY);
    team.create("key --out key.toml");
    let github = format!("GITHUB_ACTIONS=true RUNNER_TEMP={} GITHUB_RUN_ID", team.dir.display());
    for (platform, id) in [("github", github.as_str()), ("gitlab", "GITLAB_CI=true CI_JOB_ID")] {
        let home = team.dir.join(platform);
        let job = |variables: &str| Job { team: &team, home: &home, variables: variables.into() };
        let stderr = |job: &Job<'_>, line| {
            let output = job.keyhole(line);
            assert_eq!(output.code, 0, "{output:?}");
            output.stderr
        };
        let first = job(&format!("{id}=1"));
        let second = job(&format!("{id}=2"));
        // A tool may pass on only HOME and PATH.
        let tool = job("");
        stderr(&tool, "context create production --from key.toml");
        stderr(&tool, "context use production");
        assert_eq!(stderr(&second, "secret ls"), "");

        log_in_together(std::slice::from_ref(&first), "");
        assert_eq!(stderr(&first, "secret ls"), "");
        assert_eq!(stderr(&tool, "secret ls"), "");
        assert_says(&second.keyhole("secret ls"), 1, "--context production");
        assert_eq!(stderr(&second, "--context production secret ls"), "");
        stderr(&second, "context use production");
        assert_eq!(stderr(&second, "secret ls"), "");
        assert_says(&job(&format!("{id}=3")).keyhole("secret ls"), 1, "has not chosen a cluster");
        assert_eq!(stderr(&job("KEYHOLE_CONTEXT=production"), "secret ls"), "");
    }
}
