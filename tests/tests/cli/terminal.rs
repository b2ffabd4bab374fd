//! The CLI at a terminal. Shells complete the words of a command, and also names from the running
//! cluster. The manual pages can be read. Colours and progress appear only at a terminal.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::process::Signal;

use keyhole_tests::{Cluster, CommandOutput, Machine, keyhole_binary, plain_command, run, wait};

/// Runs a shell command at a terminal, and types these keys. The result's stdout is everything that
/// the terminal showed.
pub(crate) fn at_terminal(shell: &str, environment: &[(&str, &str)], keys: &str) -> CommandOutput {
    run(terminal(shell, environment), keys.as_bytes())
}

fn terminal(shell: &str, environment: &[(&str, &str)]) -> Command {
    let mut command = Command::new("script");
    command.args(["--quiet", "--return", "--command", shell, "/dev/null"]);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("KEYHOLE_") {
            command.env_remove(name);
        }
    }
    // A CI machine may set these variables. They would switch colours on or off for every kind of
    // terminal.
    for name in ["NO_COLOR", "CLICOLOR", "CLICOLOR_FORCE", "CI"] {
        command.env_remove(name);
    }
    command.env("TERM", "xterm").env("SHELL", "/bin/sh");
    command.envs(environment.iter().copied());
    command
}

/// Runs a shell command at a terminal, waits for the prompt, and types the answer. Returns
/// everything that the terminal showed.
fn answer_prompt(shell: &str, environment: &[(&str, &str)], prompt: &str, answer: &str) -> String {
    let mut command = terminal(shell, environment);
    let mut output = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut keys = output.stdin.take().unwrap();
    let mut screen = output.stdout.take().unwrap();
    let mut shown = Vec::new();
    let mut byte = [0];
    while !shown.ends_with(prompt.as_bytes()) {
        let read = screen.read(&mut byte).unwrap();
        assert_eq!(read, 1, "it ended with {}", String::from_utf8_lossy(&shown));
        shown.push(byte[0]);
    }
    keys.write_all(answer.as_bytes()).unwrap();
    screen.read_to_end(&mut shown).unwrap();
    drop(keys);
    let shown = String::from_utf8(shown).unwrap();
    assert!(output.wait().unwrap().success(), "{shown}");
    shown
}

fn dir_of_binary() -> String {
    keyhole_binary().parent().unwrap().display().to_string()
}

/// Asks bash how it would complete `line`.
fn bash_completions(cluster: &Cluster, line: &str) -> Vec<String> {
    let script = r#"
        source <(keyhole completion bash)
        complete -p keyhole >/dev/null || exit 9
        COMP_LINE=$1 COMP_POINT=${#1} COMP_TYPE=9 COMP_WORDS=() COMP_WORDBREAKS=$' \t\n"\'><=;|&(:'
        # As readline parts a line: = and : are words of their own.
        spaced=${1//=/ = }; spaced=${spaced//:/ : }
        read -ra COMP_WORDS <<<"$spaced"
        [[ $1 == *' ' ]] && COMP_WORDS+=("")
        COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        last=${COMP_WORDS[COMP_CWORD]}
        [[ $last == [=:] ]] && last=
        _keyhole keyhole "$last" "" || exit 8
        for reply in "${COMPREPLY[@]}"; do echo "$reply"; done
    "#;
    let mut command = Command::new("bash");
    command.args(["--norc", "-c", script, "bash", line]);
    let path = format!("{}:{}", dir_of_binary(), std::env::var("PATH").unwrap());
    command.env("PATH", path).env_remove("KEYHOLE_CONFIG");
    command.env("KEYHOLE_HOST", format!("unix://{}", cluster.socket().display()));
    let output = run(command, b"");
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{line}");
    output.stdout.lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs root"]
fn bash_completes_commands_and_live_names() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    for name in ["db_password", "db_key2", "db_key10", "tls"] {
        machine.secret(name, "v");
    }
    machine.service("web", &["tls"]);
    machine.service("api", &["tls"]);
    let all = |line: &str| bash_completions(cluster, line);
    assert_eq!(all("keyhole sec"), ["secret"]);
    assert_eq!(all("keyhole secret rot"), ["rotate"]);
    assert_eq!(all("keyhole secret rotate --wa"), ["--wait", "--wait-timeout"]);
    let words = all("keyhole secret ");
    assert!(words.contains(&"create".into()) && words.contains(&"history".into()), "{words:?}");
    assert_eq!(all("keyhole secret inspect db_"), ["db_key2", "db_key10", "db_password"]);
    assert_eq!(all("keyhole secret rm tls db_p"), ["db_password"]);
    assert_eq!(all("keyhole service ps w"), ["web"]);
    assert_eq!(all("keyhole service update --secret-add t"), ["tls"]);
    assert_eq!(all("keyhole service update --secret-add source=t"), ["tls"], "after the =");
    assert_eq!(all("keyhole run --service a"), ["api"]);
    assert_eq!(all("keyhole cluster join-token n"), ["node"]);
    assert_eq!(all("keyhole secret create t"), [""; 0], "a new name is nobody's to know");
    let node = cluster.ok(["node", "ls", "--format", "{{.Hostname}}"]);
    assert_eq!(all("keyhole node inspect ")[0], node.trim());
    // The completion uses the `--host` in the line, although bash splits its value at the colon.
    let other = Cluster::start();
    other.ok_with(["secret", "create", "elsewhere", "-"], b"v");
    let host = format!("unix://{}", other.socket().display());
    let found = all(&format!("keyhole --host {host} secret rm "));
    assert_eq!(found[0], "elsewhere");
    assert!(found[1..].iter().all(|word| word.starts_with('-')), "{found:?}");
    let file = machine.node.test_env().dir().join("new_value");
    std::fs::write(&file, "v").unwrap();
    let file = file.display().to_string();
    let beginning = file.trim_end_matches("_value");
    assert_eq!(all(&format!("keyhole secret rotate tls {beginning}")), [file.as_str()]);
    assert_eq!(all(&format!("keyhole secret rotate tls={beginning}")), [file.as_str()]);
    assert_eq!(all("keyhole secret rotate tls=x db_p"), ["db_password="]);
}

/// The CLI asks twice for the passphrase, and refuses two different answers.
#[test]
#[ignore = "needs root"]
fn backup_prompts_for_the_passphrase() {
    let cluster = Cluster::start();
    let file = cluster.test_env().dir().join("b.age");
    let host = format!("unix://{}", cluster.socket().display());
    let keyhole = keyhole_binary();
    let backup = format!("{} cluster backup {}", keyhole.display(), file.display());
    let environment = [("KEYHOLE_HOST", host.as_str())];
    let output = at_terminal(&backup, &environment, "one horse\nother horse\n");
    assert!(output.stdout.contains("the two passphrases differ") && !file.exists(), "{output:?}");
    let output = at_terminal(&backup, &environment, "one horse\none horse\n");
    assert_eq!(output.code, 0, "{output:?}");
    let data = file.with_extension("restored");
    let file = file.display().to_string();
    let data = data.display().to_string();
    let restore = ["cluster", "restore", "--from", &file, "--data-dir", &data];
    cluster.ok_with(restore.iter().chain(&["--passphrase-file", "-"]), b"one horse");
    let refused = cluster.keyhole(["cluster", "backup", "-"]);
    for way in ["--recipient", "--passphrase-file FILE", "terminal"] {
        assert!(refused.stderr.contains(way), "{}", refused.stderr);
    }
}

/// While the CLI asks for a passphrase, the terminal hides typed text. After Ctrl-C, the terminal
/// has to show typed text again.
#[test]
#[ignore = "needs root"]
fn ctrl_c_at_a_prompt_exits_and_restores_the_terminal() {
    let cluster = Cluster::start();
    let file = cluster.test_env().dir().join("b.age");
    let host = format!("unix://{}", cluster.socket().display());
    let backup = format!("{} cluster backup {}", keyhole_binary().display(), file.display());
    let environment = [("KEYHOLE_HOST", host.as_str())];
    for (key, code) in [("\x03", 130), ("half of it\x03", 130), ("\x1c", 131)] {
        // The shell continues after the command. So it can print the terminal's settings before and
        // after the command.
        let shell = format!("trap : INT QUIT; stty -a; {backup}; echo \"ended with $?\"; stty -a");
        let shown = answer_prompt(&shell, &environment, "Passphrase for the backup: ", key);
        assert!(shown.contains(&format!("ended with {code}\r\n")), "{shown}");
        let (before, after) = shown.split_once("Passphrase for the backup: ").unwrap();
        let (_, after) = after.split_once("ended with").unwrap();
        let modes = |stty: &str| stty[stty.find("speed ").unwrap()..].to_owned();
        assert_eq!(modes(after), modes(before), "{shown}");
        assert!(!shown.contains("half"), "{shown}");
        assert!(!file.exists());
    }
}

/// G24: the terminal never shows the typed unlock key. The test types the key as soon as the prompt
/// appears.
#[test]
#[ignore = "needs root"]
fn unlock_prompts_for_the_key_without_echo() {
    let mut cluster = Cluster::start();
    cluster.ok(["cluster", "update", "--autolock=true"]);
    let key = cluster.ok(["cluster", "unlock-key", "-q"]);
    wait::until("the store to be under it", || {
        let format = "{{range .Managers}}{{.StoreBehind}}{{end}}";
        match cluster.ok(["cluster", "status", "-f", format]).trim() {
            "false" => Ok(()),
            other => Err(other.to_owned()),
        }
    });
    // At a terminal, this command shows the new unlock key itself. The store uses a new key only
    // after an operator has seen it.
    let host = format!("unix://{}", cluster.socket().display());
    let environment = [("KEYHOLE_HOST", host.as_str())];
    let rotate = format!("{} cluster rotate-store-keys --wait", keyhole_binary().display());
    let output = at_terminal(&rotate, &environment, "");
    let new = output.stdout.lines().map(str::trim).find(|line| line.starts_with("KHKEY-1-"));
    let new = new.unwrap_or_else(|| panic!("{output:?}")).to_owned();
    assert!(
        output.code == 0 && output.stdout.contains("store keys 2") && new != key.trim(),
        "{output:?}"
    );
    let key = format!("{new}\n");
    cluster.stop(Signal::TERM);
    cluster.resume_locked();
    let unlock = format!("{} cluster unlock", keyhole_binary().display());
    let shown = answer_prompt(&unlock, &environment, "Enter unlock key: ", &key);
    assert!(!shown.contains("KHKEY"), "{shown}");
    wait::until("it to serve", || match cluster.keyhole(["secret", "ls"]) {
        output if output.code == 0 => Ok(()),
        output => Err(output.stderr),
    });
}

/// An operator may paste a value at a terminal. The value can be longer than the terminal's own
/// line buffer. The Enter at the end does not belong to the value.
#[test]
#[ignore = "needs root"]
fn a_typed_value_is_read_completely_without_echo_or_trailing_newline() {
    let cluster = Cluster::start();
    let host = format!("unix://{}", cluster.socket().display());
    let environment = [("KEYHOLE_HOST", host.as_str())];
    let size = |name| cluster.ok(["secret", "history", "--format", "{{.Size}}", name]);
    for (name, value, bytes) in [
        ("short", "hunter2-hunter2\r\x04".to_owned(), "15B\n"),
        ("unended", "hunter2-hunter2\x04".to_owned(), "15B\n"),
        ("corrected", "hunter2-hunter\x7fr2\r\x04".to_owned(), "15B\n"),
        ("lines", "hunter2\rhunter2\r\r\x04".to_owned(), "16B\n"),
        ("long", "hunter2-".repeat(1000) + "\r\x04", "8kB\n"),
    ] {
        let create = format!("{} secret create {name} -", keyhole_binary().display());
        let shown = answer_prompt(&create, &environment, "then Ctrl-D: ", &value);
        assert!(!shown.contains("hunter2"), "{shown}");
        assert_eq!(size(name), bytes, "{name}");
    }
    // If the value comes from a pipe, the CLI keeps every byte, also a newline at the end. If its
    // messages go to a terminal, it tells the user about this newline.
    let create = |name: &str, option: &str| {
        let keyhole = keyhole_binary();
        let keyhole = keyhole.display();
        let command = format!("echo hunter2 | {keyhole} secret create {option} {name} -");
        at_terminal(&command, &environment, "").stdout
    };
    let told = create("piped", "");
    assert!(told.contains("ends with a newline") && told.contains("--trim-newline"), "{told}");
    assert!(!create("trimmed", "--trim-newline").contains("newline"));
    assert_eq!((size("piped"), size("trimmed")), ("8B\n".to_owned(), "7B\n".to_owned()));
}

/// Types an incomplete command with tabs into an interactive shell. The shell has to complete the
/// command and run it.
fn assert_tab_completes(shell: &str, rc: &str, start: &str) {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "db_password_of_the_shop", "-"], b"v");
    let dir = cluster.test_env().dir();
    std::fs::write(dir.join(rc), start).unwrap();
    let path = format!("{}:{}", dir_of_binary(), std::env::var("PATH").unwrap());
    let host = format!("unix://{}", cluster.socket().display());
    let dir = dir.display().to_string();
    let environment = [
        ("PATH", path.as_str()),
        ("KEYHOLE_HOST", &host),
        ("HISTFILE", ""),
        ("HOME", &dir),
        ("ZDOTDIR", &dir),
    ];
    let keys = "keyhole sec\tinsp\t--format 'found {{.Spec.Name}}' db_\t\nexit\n";
    let output = at_terminal(shell, &environment, keys);
    assert!(output.stdout.contains("found db_password_of_the_shop"), "{}", output.stdout);
}

#[test]
#[ignore = "needs root"]
fn the_tab_key_completes_a_name_in_an_interactive_bash() {
    let start = "PS1='> '\nsource <(keyhole completion bash)\n";
    assert_tab_completes("bash --noprofile -i", ".bashrc", start);
}

#[test]
#[ignore = "needs root"]
fn the_tab_key_completes_a_name_in_an_interactive_zsh() {
    let start = "autoload -U compinit; compinit -u -D; source <(keyhole completion zsh)\n";
    assert_tab_completes("zsh -d -i", ".zshrc", start);
}

#[test]
#[ignore = "needs root"]
fn fish_completes_commands_and_live_names() {
    let cluster = Cluster::start();
    cluster.ok_with(["secret", "create", "db_password", "-"], b"v");
    cluster.ok_with(["secret", "create", "db_old", "-"], b"v");
    cluster.ok(["secret", "rm", "db_old"]);
    let script = "keyhole completion fish | source; complete -C \"$argv[1]\"";
    let path = format!("{}:{}", dir_of_binary(), std::env::var("PATH").unwrap());
    let host = format!("unix://{}", cluster.socket().display());
    for (line, wanted) in [
        ("keyhole secret rm db", "db_password\tsecret, version 1\n"),
        ("keyhole secret restore db", "db_old\tremoved secret\n"),
        ("keyhole sec", "secret\tCreate, rotate and remove secrets\n"),
    ] {
        let mut command = Command::new("fish");
        command.args(["--no-config", "-c", script, line]);
        command.env("PATH", &path).env("KEYHOLE_HOST", &host).env_remove("KEYHOLE_CONFIG");
        command.env("HOME", cluster.test_env().dir());
        let output = run(command, b"");
        assert_eq!(
            (output.stdout.as_str(), output.stderr.as_str(), output.code),
            (wanted, "", 0),
            "{line}"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn completion_is_silent_without_a_manager() {
    let mut command = plain_command();
    command.args(["--", "keyhole", "--host", "unix:///nonexistent", "secret", "rm", "x"]);
    command.env("KEYHOLE_COMPLETE", "bash").env("_CLAP_COMPLETE_INDEX", "5");
    let output = run(command, b"");
    assert_eq!((output.code, output.stdout.as_str(), output.stderr.as_str()), (0, "", ""));
    let mut command = plain_command();
    command.args(["completion", "cmd.exe"]);
    let output = run(command, b"");
    assert_eq!(output.code, 2);
    assert!(output.stderr.contains("bash, zsh, fish"), "{}", output.stderr);
}

#[test]
#[ignore = "needs root"]
fn colour_is_used_only_on_terminals_that_allow_it() {
    let complaint = format!("{} --host unix:///nonexistent secret ls", keyhole_binary().display());
    let help = format!("{} secret --help", keyhole_binary().display());
    for command in [&complaint, &help] {
        let seen = at_terminal(command, &[], "");
        assert!(seen.stdout.contains("\x1b["), "{seen:?}");
        for (name, value) in [("NO_COLOR", "1"), ("TERM", "dumb")] {
            let seen = at_terminal(command, &[(name, value)], "");
            assert!(!seen.stdout.contains('\x1b'), "{name}: {seen:?}");
            assert!(seen.stdout.contains("keyhole"), "{seen:?}");
        }
    }
    assert!(at_terminal(&complaint, &[], "").code == 1);
    let mut piped = plain_command();
    piped.args(["--host", "unix:///nonexistent", "secret", "ls"]).env("TERM", "xterm");
    assert!(!run(piped, b"").stderr.contains('\x1b'));
}

#[test]
#[ignore = "needs root"]
fn progress_is_shown_only_on_a_terminal() {
    let mut machine = Machine::start();
    let _task = machine.web("one");
    let binary = keyhole_binary().display().to_string();
    let host = format!("unix://{}", machine.cluster.socket().display());
    let rotate =
        format!("{binary} --host {host} secret rotate --trim-newline --wait pw /etc/hostname");
    let seen = at_terminal(&rotate, &[], "");
    assert!(seen.stdout.contains("\r\x1b[Kdelivered to 1 of 1 nodes\r\x1b[K"), "{seen:?}");
    let output = machine.cluster.keyhole([
        "secret",
        "rotate",
        "--trim-newline",
        "--wait",
        "pw",
        "/etc/hostname",
    ]);
    assert_eq!(
        (output.stdout.as_str(), output.stderr.as_str()),
        ("pw: version 3\n", "delivered to 1 node\n")
    );
    machine.cluster.stop(Signal::TERM);
    let socket = machine.node.socket().display().to_string();
    let words = ["run", "--service", "other", "--wait", "2s", "--", "true"];
    let command = format!("{binary} --node-socket {socket} {}", words.join(" "));
    let seen = at_terminal(&command, &[], "");
    assert_eq!(seen.code, 125, "{seen:?}");
    assert!(seen.stdout.contains("waiting for the task's files (1 s)"), "{seen:?}");
    let (_, last) = seen.stdout.rsplit_once("\r\x1b[K").unwrap();
    assert!(
        last.contains("keyhole") && last.contains("no manager is reachable"),
        "it is wiped in the end: {seen:?}"
    );
    let output = machine.node.keyhole(words);
    assert_eq!(output.code, 125, "{output:?}");
    assert!(!output.stderr.contains("waiting for") && !output.stderr.contains('\r'), "{output:?}");
}

/// Runs a command at a terminal, and types the answer if it asks whether to continue. Returns what the
/// terminal showed, and whether the command succeeded.
fn run_with_confirmation(cluster: &Cluster, args: &str, answer: &str) -> (String, bool) {
    let host = format!("unix://{}", cluster.socket().display());
    let command = format!("{} {args}", keyhole_binary().display());
    let output = at_terminal(&command, &[("KEYHOLE_HOST", &host)], answer);
    (output.stdout, output.code == 0)
}

/// Commands that revoke files from running tasks show the number of tasks, and ask for
/// confirmation. The default is no. Scripts are never prompted.
#[test]
#[ignore = "needs root"]
fn revoking_files_from_running_tasks_needs_confirmation() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let task = machine.web("one");
    machine.service("idle", &["pw"]);
    machine.service("empty", &[]);
    let _without_files = machine.task("empty");
    let node = cluster.ok(["node", "ls", "--format", "{{.Hostname}}"]);
    let drain = format!("node update --availability drain {}", node.trim());
    machine.update("web", &["--label-add", "keyhole.file=shop"]);
    let file = cluster.test_env().dir().join("services.toml");
    std::fs::write(&file, "name = 'shop'\n[services.other]").unwrap();
    let prune = format!("service apply --prune -f {}", file.display());
    assert!(
        cluster.keyhole(prune.split(' ').chain(["--dry-run"])).stderr.contains("loses its files")
    );
    let of_web = "1 task of service web loses its files now. Continue? [y/N] ";
    let of_node = format!("1 task on node {} loses its files now. Continue? [y/N] ", node.trim());
    let settings = || {
        cluster.ok(["service", "ls", "--format", "{{.Name}} {{.Tasks}}"])
            + &cluster.ok(["node", "ls", "--format", "{{.Availability}}"])
    };
    let before = settings();
    for (words, prompt) in
        [("service rm web idle web", of_web), (&drain, of_node.as_str()), (&prune, of_web)]
    {
        for answer in ["\n", "n\n", "yess\n", "\x04"] {
            let (shown, done) = run_with_confirmation(cluster, words, answer);
            assert!(!done && shown.contains(prompt), "{words}: {shown}");
            assert!(shown.ends_with("nothing was changed\r\n"), "{words}: {shown}");
            assert_eq!(settings(), before, "{words}");
        }
    }
    for (words, undo) in
        [(drain.as_str(), drain.replace("drain", "active").as_str()), ("service rm web", "")]
    {
        let (shown, done) = run_with_confirmation(cluster, words, "y\n");
        assert!(done && shown.contains("Continue? [y/N] "), "{words}: {shown}");
        // The files are already revoked, so there is nothing to confirm.
        if !undo.is_empty() {
            let again = run_with_confirmation(cluster, words, "");
            assert!(again.1 && !again.0.contains("Continue"), "{words}: {again:?}");
            assert!(run_with_confirmation(cluster, undo, "").1, "{undo}");
        }
    }
    drop(task);
    for words in ["service rm idle", "service rm empty", &drain] {
        let (shown, done) = run_with_confirmation(cluster, words, "");
        assert!(done && !shown.contains("Continue"), "no task loses anything: {shown}");
    }
}

#[test]
#[ignore = "needs root"]
fn label_changes_that_revoke_files_need_confirmation() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let task = machine.web("one");
    let update = |args: &str, answer| {
        let node = cluster.ok(["node", "ls", "-q"]);
        let (shown, done) =
            run_with_confirmation(cluster, &format!("node update {args} {}", node.trim()), answer);
        (shown.contains("loses its files now"), done)
    };
    assert_eq!(update("--label-add zone=a", ""), (false, true));
    machine.update("web", &["--constraint-add", "node.labels.zone==a", "--wait"]);
    assert_eq!(update("--label-add zone=b", "n\n"), (true, false));
    assert_eq!(task.text(machine.secret_path("pw")), Ok("one".into()));
    assert_eq!(update("--label-rm zone", "y\n"), (true, true));
    machine.wait_until("the file to go", || task.text(machine.secret_path("pw")).is_err());
}

#[test]
#[ignore = "needs root"]
fn side_effects_of_a_services_change_need_confirmation() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let _task = machine.web("one");
    machine.update("web", &["--secret-add", "source=pw,target=copy"]);
    let file = cluster.test_env().dir().join("services.toml");
    std::fs::write(&file, "[services.web]\nsecrets = ['pw']").unwrap();
    let before = cluster.ok(["service", "export"]);
    for (words, loss) in [
        ("service rollback web", "1 task of service web loses copy now"),
        (&format!("service apply -f {}", file.display()), "loses copy now"),
        ("service update web --constraint-add node.hostname==other", "loses its files now: node"),
        ("service update web --pods-add shop/web", "loses its files now: service web is only"),
        ("service update web --secret-rm copy --constraint-add node.hostname==other", "its files"),
    ] {
        let (shown, done) = run_with_confirmation(cluster, words, "n\n");
        assert!(!done && shown.contains(loss), "{words}: {shown}");
        assert_eq!(cluster.ok(["service", "export"]), before);
        assert!(cluster.refused(words.split(' ')).contains(loss), "{words}");
        let script = cluster.keyhole(words.split(' ').chain(["--force"]));
        assert!(script.code == 0 && script.stderr.contains(loss), "{words}: {script:?}");
        assert!(run_with_confirmation(cluster, "service rollback web", "").1);
    }
    for options in ["--constraint-add node.hostname!=other", "--secret-rm pw --label-add a=b"] {
        assert!(run_with_confirmation(cluster, &format!("service update web {options}"), "").1);
    }
}

#[test]
#[ignore = "needs root"]
fn force_json_and_pipes_skip_confirmation() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let _task = machine.web("one");
    for name in ["two", "three"] {
        machine.service(name, &["pw"]);
    }
    let _tasks = [machine.task("two"), machine.task("three")];
    for words in ["service rm --force web", "--output json service rm two"] {
        let (shown, done) = run_with_confirmation(cluster, words, "");
        assert!(done && !shown.contains("Continue"), "{words}: {shown}");
    }
    assert_eq!(cluster.ok(["service", "rm", "three"]), "three\n");
}

#[test]
#[ignore = "needs root"]
fn an_expired_certificate_needs_confirmation() {
    let cluster = Cluster::start();
    let [expired, _] = crate::rollouts::bad_values::pair(&cluster, 2020);
    let [good, _] = crate::rollouts::bad_values::pair(&cluster, 2400);
    let current =
        || cluster.keyhole(["secret", "inspect", "-f", "{{.CurrentVersion}}", "crt"]).stdout;
    let question = "The certificate in crt expired on 2020-01-01. Continue?";
    cluster.ok(["secret", "apply", &expired]);
    cluster.ok(["secret", "rotate", &good]);
    for command in [
        format!("secret rotate {}", expired.replace('=', " ")),
        format!("secret apply {expired}"),
        "secret rollback crt=1".to_owned(),
    ] {
        let before = current();
        let (shown, done) = run_with_confirmation(&cluster, &command, "\n");
        assert!(!done && shown.contains(question), "{command}: {shown}");
        assert_eq!(current(), before, "{command}");
        let (shown, done) = run_with_confirmation(&cluster, &command, "y\n");
        assert!(done && current() != before, "{command}: {shown}");
        cluster.ok(["secret", "rotate", &good]);
    }

    assert!(cluster.refused(["secret", "rotate", &expired]).contains("expired on 2020-01-01"));
    let (shown, done) =
        run_with_confirmation(&cluster, &format!("secret rotate --force {expired}"), "");
    assert!(done && !shown.contains("Continue") && shown.contains("expired on"), "{shown}");
}

/// Forgetting the previous CA locks out every machine that has no new certificate.
#[test]
#[ignore = "needs root"]
fn forgetting_a_ca_that_is_still_in_use_needs_confirmation() {
    let machine = Machine::start();
    let cluster = &machine.cluster;
    let forget = "cluster update --forget-former-ca";
    let (shown, done) = run_with_confirmation(cluster, forget, "");
    assert!(done && !shown.contains("Continue"), "there is no previous CA: {shown}");
    // A stopped node cannot get a new certificate.
    let Machine { mut node, cluster } = machine;
    node.stop(Signal::TERM);
    cluster.ok(["cluster", "ca", "--rotate"]);
    let former = || cluster.ok(["cluster", "status", "--format", "{{.FormerCertificates}}"]);
    wait::until("only the node to need the previous CA", || match former().trim() {
        "1" => Ok(()),
        other => Err(other.to_owned()),
    });
    let (shown, done) = run_with_confirmation(&cluster, forget, "\n");
    assert!(
        !done && shown.contains("1 member has no certificate from the current root CA"),
        "{shown}"
    );
    assert_eq!(former(), "1\n");
    assert!(run_with_confirmation(&cluster, forget, "y\n").1);
    assert_eq!(cluster.ok(["cluster", "status", "--format", "{{.FormerCAUntil}}"]), "\n");
    let (shown, done) = run_with_confirmation(&cluster, forget, "");
    assert!(done && !shown.contains("Continue"), "no previous CA is trusted: {shown}");
}

#[test]
#[ignore = "needs root"]
fn man_pages_render_without_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("man1");
    let mut command = plain_command();
    command.arg("man").arg(&pages);
    let output = run(command, b"");
    assert_eq!(output.code, 0, "{}", output.stderr);
    assert!(output.stdout.lines().count() > 30, "{}", output.stdout);
    for page in output.stdout.lines() {
        let mut command = Command::new("groff");
        command.args(["-man", "-Tutf8", "-ww", page]);
        let formatted = run(command, b"");
        assert_eq!((formatted.code, formatted.stderr.as_str()), (0, ""), "{page}");
    }
    let rotate = pages.join("keyhole-secret-rotate.1");
    let mut command = Command::new("groff");
    command.args(["-man", "-Tascii", "-P-cbou"]).arg(&rotate);
    let text = run(command, b"").stdout;
    assert!(text.contains("keyhole secret rotate db_password ./new_password\n"), "{text}");
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    refused(&file);
}

/// The error names a directory that cannot be created.
fn refused(file: &Path) {
    let mut command = plain_command();
    command.arg("man").arg(file.join("sub"));
    let output = run(command, b"");
    assert_eq!(output.code, 1);
    assert!(output.stderr.contains(&file.display().to_string()), "{}", output.stderr);
}
