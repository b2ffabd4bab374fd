//! The verbs of the contract, the same for all kinds of server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{join_all, try_join_all};
use keyhole_domain::Diagnosis;
use keyhole_secmem::SecretBytes;
use tokio::time::{Instant, sleep};

use super::failure::Failure;
use super::login::{Login, Password};
use super::roles;
use super::server::{
    ConnectedServer, LoginChange, OWN_PROGRAM, Reachability, Role, Server, Servers, Session, probe,
};
use super::settings::{Address, Settings};
use crate::contract::{
    self, AdoptRequest, CredentialList, CredentialUser, EmptyAnswer, EndAnswer, EndRequest,
    ListRequest, LivingCredential, MakeRequest, NewCredential, RunNumber, TestRequest, UsedBy,
    UsedRequest,
};

/// After this long without a session, no login that started before the revocation is still in
/// flight.
const QUIET_DELAY: Duration = Duration::from_millis(250);
/// The longest single sampling query. It must return before the client's timeout.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long closed sessions may need to disappear.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a change may take to reach a replica.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

fn settings<S: Server>(given: contract::Settings) -> Result<Settings, Failure> {
    let mut settings = Settings::read(given)?;
    S::prepare(&mut settings)?;
    Ok(settings)
}

/// Locks each of these servers, and returns the roles of all.
async fn lock<S: Server>(
    servers: &mut [&mut ConnectedServer<S>],
) -> Result<Vec<Vec<Role>>, Failure> {
    let mut all = Vec::new();
    for reached in servers {
        reached.server.lock().await?;
        all.push(reached.server.roles().await?);
    }
    Ok(all)
}

pub(super) async fn make<S: Server>(ask: MakeRequest) -> Result<NewCredential, Failure> {
    let settings = settings::<S>(ask.settings.clone())?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut changed = servers.with_own_users()?;
    let roles = lock(&mut changed).await?;
    for (reached, roles) in changed.iter().zip(&roles) {
        roles::require_all(roles, &settings, &reached.facts.administrator)?;
    }
    let roles = roles.concat();
    roles::refuse_older(&ask.run, &roles)?;
    let known = [ask.known.as_slice(), &ask.keep].concat();
    roles.iter().try_for_each(|role| roles::require_own(role, &settings, &known))?;
    let role = roles::choose(&ask, &settings, &roles)?;
    // A session opened with an earlier password may be the attacker's.
    let others: Vec<&String> = settings
        .roles
        .iter()
        .filter(|name| ask.now && *name != role && !ask.keep.contains(name))
        .collect();
    let password = Password::random()?;
    for reached in changed {
        for other in &others {
            reached.server.change(other, &ask.run, LoginChange::Refuse).await?;
        }
        reached.server.change(role, &ask.run, LoginChange::To(&password)).await?;
        reached.server.finish().await?;
    }
    if ask.now {
        for role in others.into_iter().chain([role]) {
            // A failure is reported later, when the leaked credential is revoked.
            let _ = close_everywhere(&mut servers, role).await;
        }
    }
    let login = Login::new(role, &password);
    let mut value = S::value(&settings, &login).into_bytes();
    if settings.format == super::settings::Format::Json {
        value = login.json(&settings, S::DEFAULT_PORT, &zeroize::Zeroizing::new(value));
    }
    let value =
        SecretBytes::copy_from(&mut value).map_err(|error| Failure::new(error.to_string()))?;
    Ok(NewCredential { id: role.clone(), value, expires: None })
}

pub(super) async fn test<S: Server>(ask: TestRequest) -> Result<EmptyAnswer, Failure> {
    let settings = settings::<S>(ask.settings)?;
    settings.check_role(&ask.id)?;
    let login = Login::from_value(&ask.value)?;
    if !settings.login_test {
        return is_living::<S>(&settings, &ask.id).await;
    }
    let outcomes =
        join_all(settings.servers().map(|address| log_in::<S>(&settings, address, &login))).await;
    let has_worked = outcomes.iter().any(Result::is_ok);
    for outcome in outcomes {
        match outcome {
            Ok(seen) if seen == ask.id => {}
            Ok(seen) => {
                return Err(Failure::new(format!(
                    "the value logs in as {seen}, not as {}",
                    ask.id
                )));
            }
            Err((failure, Reachability::Accepted)) => {
                return Err(explain::<S>(&settings, &ask.id, failure).await);
            }
            // An unreachable server gets the password later.
            Err(_) if has_worked => {}
            Err((failure, _)) => return Err(failure),
        }
    }
    Ok(EmptyAnswer {})
}

/// Logs in to one server, with retries in case it is a lagging replica.
async fn log_in<S: Server>(
    settings: &Settings,
    address: &Address,
    login: &Login,
) -> Result<String, (Failure, Reachability)> {
    let began = Instant::now();
    let mut delay = Duration::from_millis(200);
    loop {
        let failure = match S::log_in(settings, address, login).await {
            Ok(seen) => return Ok(seen),
            Err(failure) => failure,
        };
        let reach = probe::<S>(address).await;
        if !S::USERS_REPLICATE
            || reach == Reachability::Down
            || began.elapsed() + delay > REPLICATION_TIMEOUT
        {
            return Err((failure, reach));
        }
        sleep(delay).await;
        delay *= 2;
    }
}

/// Adds a hint to a rejected login if the role may be restricted to other hosts.
async fn explain<S: Server>(settings: &Settings, role: &str, failure: Failure) -> Failure {
    let servers = Servers::<S>::connect(settings).await.ok();
    let hosts = match servers.and_then(|servers| servers.reached.into_iter().next()) {
        Some(mut reached) => reached.server.allowed_hosts(role).await,
        None => None,
    };
    match hosts {
        Some(hosts) => Failure::new(format!(
            "{role} may log in only from {hosts}; if the rotator is elsewhere, write login-test = false ({failure})"
        )),
        None if failure.diagnosis == Some(Diagnosis::NO_HBA_ENTRY) => Failure::new(format!(
            "{failure}; if only other machines may log in, write login-test = false"
        )),
        None => failure,
    }
}

async fn is_living<S: Server>(settings: &Settings, name: &str) -> Result<EmptyAnswer, Failure> {
    for reached in Servers::<S>::connect(settings).await?.with_own_users()? {
        if !is_enabled(&reached.server.roles().await?, name) {
            return Err(Failure::new(format!("{name} cannot log in at {}", reached.address)));
        }
    }
    Ok(EmptyAnswer {})
}

fn is_enabled(roles: &[Role], name: &str) -> bool {
    roles.iter().any(|role| role.name == name && role.is_living)
}

pub(super) async fn used<S: Server>(ask: UsedRequest) -> Result<UsedBy, Failure> {
    let settings = settings::<S>(ask.settings)?;
    settings.check_role(&ask.id)?;
    let Servers { mut reached, missed } = Servers::<S>::connect(&settings).await?;
    if let Some(missed) = missed.iter().find(|missed| missed.reach != Reachability::Down) {
        return Err(Failure::new(format!(
            "nobody knows who logs in at one server: {}",
            missed.failure
        )));
    }
    let time = Duration::from_secs(ask.watch);
    let all =
        try_join_all(reached.iter_mut().map(|reached| watch(&mut reached.server, &ask.id, time)))
            .await?;
    Ok(UsedBy {
        exact: all.iter().all(|used| used.exact),
        sessions: Some(all.iter().flat_map(|used| &used.sessions).flatten().cloned().collect()),
        by: all.into_iter().flat_map(|used| used.by).collect(),
        unwatched: missed.into_iter().map(|missed| missed.failure.to_string()).collect(),
    })
}

async fn watch(server: &mut impl Server, role: &str, time: Duration) -> Result<UsedBy, Failure> {
    let before = server.login_count(role).await?;
    let mut seen = SeenSessions::default();
    for session in server.sessions(role).await? {
        seen.note(session, None);
    }
    let deadline = Instant::now() + time;
    while Instant::now() < deadline {
        let time = deadline.saturating_duration_since(Instant::now()).min(WATCH_INTERVAL);
        let sessions = server.watch(role, time).await?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        for session in sessions {
            seen.note(session, Some(now));
        }
    }
    let sessions = Some(seen.foreign_ids());
    let mut by = seen.by();
    let counted = before
        .zip(server.login_count(role).await?)
        .and_then(|(before, after)| after.checked_sub(before));
    if let Some(logins @ 1..) = counted
        && by.iter().all(|user| user.logins == 0)
    {
        by.push(CredentialUser {
            from: "an unknown address".to_owned(),
            program: String::new(),
            logins,
            last: None,
        });
    }
    Ok(UsedBy { by, exact: counted.is_some(), unwatched: Vec::new(), sessions })
}

pub(super) async fn end<S: Server>(ask: EndRequest) -> Result<EndAnswer, Failure> {
    let settings = settings::<S>(ask.settings)?;
    settings.check_role(&ask.id)?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut changed = servers.with_own_users()?;
    let roles = lock(&mut changed).await?;
    roles::refuse_older(&ask.run, &roles.concat())?;
    for (reached, roles) in changed.into_iter().zip(roles) {
        // Somebody may have removed the role. Then it cannot log in either.
        if let Some(role) = roles.iter().find(|role| role.name == ask.id) {
            roles::require_own(role, &settings, std::slice::from_ref(&ask.id))?;
            reached.server.change(&ask.id, &ask.run, LoginChange::Refuse).await?;
        }
        reached.server.finish().await?;
    }
    let mut ended = EndAnswer::default();
    if ask.now {
        wait_for_replicas(&mut servers, &ask.id, &mut ended.warnings).await;
        ended.closed = close_everywhere(&mut servers, &ask.id).await?;
    }
    if ask.now || !S::USERS_REPLICATE {
        let left =
            if S::USERS_REPLICATE { "its sessions stay open" } else { "the password still works" };
        for failure in servers.failures() {
            ended.warnings.push(format!("{left} on one server: {failure}"));
        }
        if let Some(addresses) = servers.unnamed_replicas() {
            ended
                .warnings
                .push(format!("{left} on a replica at {addresses}: name each one in replicas"));
        }
    }
    if ask.now {
        ended.warnings.extend(pooler(&servers));
    }
    Ok(ended)
}

/// Until the revocation has replicated, the password could still open a session on a replica.
async fn wait_for_replicas<S: Server>(
    servers: &mut Servers<S>,
    name: &str,
    warnings: &mut Vec<String>,
) {
    let deadline = Instant::now() + REPLICATION_TIMEOUT;
    for reached in servers.reached.iter_mut().filter(|server| server.facts.is_replica) {
        while !reached.server.roles().await.is_ok_and(|roles| !is_enabled(&roles, name)) {
            if Instant::now() > deadline {
                warnings.push(format!(
                    "the replica at {} is behind, and still accepts the password",
                    reached.address
                ));
                break;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }
}

fn pooler<S>(servers: &Servers<S>) -> Option<String> {
    let address = &servers.reached.iter().find(|server| server.facts.may_have_pooler)?.address;
    Some(format!(
        "if {address} is a pooler such as PgBouncer, --now cannot close its clients, and they get answers again at \
         their role's next turn: after a leak, restart the pooler"
    ))
}

async fn close_everywhere<S: Server>(servers: &mut Servers<S>, role: &str) -> Result<u64, Failure> {
    let closed =
        join_all(servers.reached.iter_mut().map(|reached| close_all(&mut reached.server, role)))
            .await;
    closed.into_iter().sum()
}

/// Closes sessions until none is left, because a login may have been in flight during the
/// revocation.
async fn close_all(server: &mut impl Server, role: &str) -> Result<u64, Failure> {
    let mut closed = BTreeSet::new();
    let begun = Instant::now();
    let mut last_seen = begun;
    while last_seen.elapsed() < QUIET_DELAY {
        if begun.elapsed() > CLOSE_TIMEOUT {
            return Err(Failure::new(format!(
                "{role} cannot log in any more, but its sessions do not end"
            )));
        }
        let open = server.sessions(role).await?;
        if !open.is_empty() {
            server.close(role).await?;
            last_seen = Instant::now();
        }
        closed.extend(open.into_iter().map(|session| session.id));
        sleep(Duration::from_millis(10)).await;
    }
    Ok(closed.len() as u64)
}

pub(super) async fn list<S: Server>(ask: ListRequest) -> Result<CredentialList, Failure> {
    let settings = settings::<S>(ask.settings)?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut listed = CredentialList { problems: servers.failures(), ..CredentialList::default() };
    for reached in servers.with_own_users()? {
        let roles = reached.server.roles().await?;
        roles::require_all(&roles, &settings, &reached.facts.administrator)?;
        roles.iter().try_for_each(|role| roles::require_own(role, &settings, &ask.known))?;
        if let Some(role) = &settings.old_role
            && let Some(login) = reached.server.old_login(role).await?
        {
            listed.reminders.push(login.reminder(role));
        }
        let living = roles.into_iter().filter(|role| role.is_living);
        listed
            .servers
            .push(living.map(|role| LivingCredential { id: role.name, run: role.run }).collect());
    }
    if let Err(failure) = servers.require_whole_cluster().await {
        listed.problems.push(failure.to_string());
    }
    match servers.unnamed_replicas() {
        Some(addresses) if S::USERS_REPLICATE => listed.warnings.push(format!(
            "a replica is connected from {addresses}: name each one in replicas, or its logins go unseen and --now \
             leaves its sessions open"
        )),
        Some(addresses) => listed.problems.push(format!(
            "a replica is connected from {addresses}, and has users of its own: name each one in replicas"
        )),
        None if servers.missed.is_empty() && servers.reached.iter().all(|server| server.facts.is_replica) => {
            listed.problems.push("all servers are replicas, and their primary has users of its own: name it in hosts".to_owned());
        }
        None => {}
    }
    listed.warnings.extend(pooler(&servers));
    Ok(listed)
}

pub(super) async fn adopt<S: Server>(ask: AdoptRequest) -> Result<EmptyAnswer, Failure> {
    let settings = settings::<S>(ask.settings)?;
    let mut servers = Servers::<S>::connect(&settings).await?;
    let mut changed = servers.with_own_users()?;
    let roles = lock(&mut changed).await?;
    for (reached, roles) in changed.into_iter().zip(roles) {
        roles::require_all(&roles, &settings, &reached.facts.administrator)?;
        for role in roles.iter().filter(|role| !roles::is_own(role, &settings, &ask.known)) {
            reached.server.change(&role.name, &RunNumber::adopted(), LoginChange::Keep).await?;
        }
        reached.server.finish().await?;
    }
    Ok(EmptyAnswer {})
}

/// The observed sessions by id, each with the time when it first appeared.
#[derive(Default)]
struct SeenSessions(BTreeMap<String, (Session, Option<u64>)>);

impl SeenSessions {
    /// `now` is `None` for sessions that predate the watch.
    fn note(&mut self, session: Session, now: Option<u64>) {
        let program = session.program.clone();
        let (known, _) = self.0.entry(session.id.clone()).or_insert((session, now));
        if known.program == OWN_PROGRAM {
            known.program = program;
        }
    }

    /// A pooler keeps the session of the rotator's test, and hands it to an application.
    /// So that session has to count as new from then on.
    fn foreign_ids(&self) -> BTreeSet<String> {
        let foreign = self.0.iter().filter(|(_, (session, _))| session.program != OWN_PROGRAM);
        foreign.map(|(id, _)| id.clone()).collect()
    }

    fn by(self) -> Vec<CredentialUser> {
        let mut by = BTreeMap::<(String, String), CredentialUser>::new();
        for (session, new) in self.0.into_values() {
            let key = (session.from.clone(), session.program.clone());
            let user = by.entry(key).or_insert_with(|| CredentialUser {
                from: session.from,
                program: session.program,
                logins: 0,
                last: None,
            });
            user.logins += u64::from(new.is_some());
            user.last = user.last.max(session.since.or(new));
        }
        by.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rotators_session_becomes_foreign_when_a_pooler_hands_it_on() {
        let mut seen = SeenSessions::default();
        let counts = [OWN_PROGRAM, "", OWN_PROGRAM].map(|program| {
            let program = program.to_owned();
            seen.note(Session { id: "1".into(), from: "local".into(), program, since: None }, None);
            seen.foreign_ids().len()
        });
        assert_eq!(counts, [0, 1, 1]);
    }

    #[test]
    fn sessions_are_counted_by_address_and_program() {
        let session = |id: &str, program: &str, since| Session {
            id: id.into(),
            from: "10.0.0.9".into(),
            program: program.into(),
            since,
        };
        let mut seen = SeenSessions::default();
        seen.note(session("1", "java", None), None);
        seen.note(session("1", "java", None), Some(70));
        seen.note(session("2", "psql", Some(50)), None);
        seen.note(session("3", "psql", Some(71)), Some(72));
        let user = |program: &str, logins, last| CredentialUser {
            from: "10.0.0.9".into(),
            program: program.into(),
            logins,
            last,
        };
        assert_eq!(seen.by(), [user("java", 0, None), user("psql", 1, Some(71))]);
    }
}
