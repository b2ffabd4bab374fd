//! Tests with real processes and threads in real cgroups, by pidfd and by `/proc`.

use std::process::{Command, Stdio};

use super::*;
use crate::kernel::cgroups::remove_with_children;
use crate::kernel::cgroups::testing::{Sleeper, scratch};

fn both(root: &Arc<CgroupRoot>) -> [CallerResolver; 2] {
    let both =
        [IdentitySource::Auto, IdentitySource::Proc].map(|s| CallerResolver::new(root.clone(), s));
    assert_eq!(both[1].source(), IdentitySource::Proc);
    both
}

#[test]
fn this_kernel_uses_pidfds() {
    let root = Arc::new(CgroupRoot::find().unwrap());
    let wanted = crate::serve::requirements::kernel_is_at_least((6, 13));
    let source = CallerResolver::new(root, IdentitySource::Auto).source();
    assert_eq!(source == IdentitySource::Auto, wanted);
}

#[test]
#[ignore = "needs root"]
fn a_process_is_found_in_its_cgroup_and_followed_when_moved() {
    let scratch = scratch();
    let one = scratch.create("one");
    let two = scratch.create("two");
    let sleeper = Sleeper::inside(one.path());
    for callers in both(&scratch.root) {
        std::fs::write(one.path().join("cgroup.procs"), sleeper.pid().to_string()).unwrap();
        assert_eq!(callers.cgroup_of(sleeper.pid()).unwrap(), Some(one.id()));
        std::fs::write(two.path().join("cgroup.procs"), sleeper.pid().to_string()).unwrap();
        assert_eq!(
            callers.cgroup_of(sleeper.pid()).unwrap(),
            Some(two.id()),
            "{:?}",
            callers.source()
        );
    }
}

#[test]
#[ignore = "needs root"]
fn a_thread_is_found_by_its_own_id_also_in_a_threaded_cgroup() {
    let scratch = scratch();
    let domain = scratch.create("domain");
    let threaded = domain.path().join("threaded");
    std::fs::create_dir(&threaded).unwrap();
    std::fs::write(threaded.join("cgroup.type"), "threaded").unwrap();
    // A process with a second thread. Only this thread goes into the threaded cgroup.
    let script = "import threading,time,sys\n\
        t=threading.Thread(target=time.sleep,args=(600,),daemon=True)\n\
        t.start(); print(t.native_id,flush=True); time.sleep(600)";
    let mut child =
        Command::new("python3").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    let mut output = std::io::BufReader::new(child.stdout.take().unwrap());
    std::io::BufRead::read_line(&mut output, &mut line).unwrap();
    let tid: u32 = line.trim().parse().unwrap();
    std::fs::write(domain.path().join("cgroup.procs"), child.id().to_string()).unwrap();
    std::fs::write(threaded.join("cgroup.threads"), tid.to_string()).unwrap();
    let threaded_id = scratch.root.id_of(&threaded).unwrap();
    for callers in both(&scratch.root) {
        assert_eq!(callers.cgroup_of(child.id()).unwrap(), Some(domain.id()));
        assert_eq!(callers.cgroup_of(tid).unwrap(), Some(threaded_id), "{:?}", callers.source());
        let lineage = callers.lineage(threaded_id).unwrap();
        assert_eq!(&lineage[..2], &[threaded_id, domain.id()]);
        assert_eq!(callers.task_of(tid).unwrap(), None);
        let task = TaskId::from_entropy([7; 16]);
        callers.register([(domain.id(), task)].into_iter().collect());
        assert_eq!(callers.task_of(tid).unwrap(), Some(task));
    }
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
#[ignore = "needs root"]
fn invalid_and_exited_threads_are_denied() {
    let scratch = scratch();
    let cgroup = scratch.create("task");
    let mut child = Command::new("sleep").arg("600").spawn().unwrap();
    let pid = child.id();
    std::fs::write(cgroup.path().join("cgroup.procs"), pid.to_string()).unwrap();
    for callers in both(&scratch.root) {
        assert_eq!(callers.cgroup_of(0).unwrap(), None);
        assert_eq!(callers.cgroup_of(u32::MAX).unwrap(), None);
        assert_eq!(callers.cgroup_of(4_194_305).unwrap(), None);
    }
    let callers = both(&scratch.root);
    assert!(callers.iter().all(|callers| callers.cgroup_of(pid).unwrap() == Some(cgroup.id())));
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(callers.iter().all(|callers| callers.cgroup_of(pid).unwrap().is_none()));
}

/// On a kernel without PIDFD_GET_INFO, most callers are known: their threads have opened files
/// before.
#[test]
#[ignore = "needs root"]
fn a_known_caller_is_found_through_its_cached_descriptor() {
    let scratch = scratch();
    let cgroup = scratch.create("task");
    let sleeper = Sleeper::inside(cgroup.path());
    let callers = CallerResolver::new(scratch.root.clone(), IdentitySource::Proc);
    let process = format!("/proc/{}", sleeper.pid());
    let cached_after_lookup = || {
        assert_eq!(callers.cgroup_of(sleeper.pid()).unwrap(), Some(cgroup.id()));
        let is_its_cgroup = |descriptor: &std::path::PathBuf| {
            let file = std::fs::read_link(descriptor);
            file.is_ok_and(|file| file.starts_with(&process) && file.ends_with("cgroup"))
        };
        let all = std::fs::read_dir("/proc/self/fd").unwrap().map(|entry| entry.unwrap().path());
        all.filter(is_its_cgroup).collect::<Vec<_>>()
    };
    let first = cached_after_lookup();
    assert_eq!(first.len(), 1);
    assert_eq!(cached_after_lookup(), first);

    // With another process's file in its place, the answer shows that the kept file is what is
    // read.
    let other_cgroup = scratch.create("other");
    let other = Sleeper::inside(other_cgroup.path());
    let other_file = processes::open(other.pid(), "cgroup").unwrap();
    callers.cache.lock().threads.insert(sleeper.pid(), other_file);
    assert_eq!(callers.cgroup_of(sleeper.pid()).unwrap(), Some(other_cgroup.id()));
}

#[tokio::test(start_paused = true)]
#[ignore = "needs root"]
async fn the_descriptor_of_an_exited_caller_is_closed_within_a_minute() {
    let scratch = scratch();
    let cgroup = scratch.create("task");
    for callers in both(&scratch.root).map(Arc::new) {
        tokio::spawn(callers.clone().expire_cache_periodically());
        let sleeper = Sleeper::inside(cgroup.path());
        let pid = sleeper.pid();
        callers.cgroup_of(pid).unwrap();
        drop(sleeper);
        assert!(callers.cache.lock().threads.get(&pid).is_some());

        tokio::time::sleep(Duration::from_secs(61)).await;
        assert!(callers.cache.lock().threads.get(&pid).is_none());
    }
}

/// The name of a cgroup can be taken again while a thread is known.
#[test]
#[ignore = "needs root"]
fn a_new_cgroup_with_an_old_name_is_another_one() {
    let scratch = scratch();
    let old = scratch.create("task");
    let sleeper = Sleeper::inside(old.path());
    for callers in both(&scratch.root) {
        assert!(callers.cgroup_of(sleeper.pid()).unwrap().is_some());
        std::fs::write(scratch.path().join("cgroup.procs"), sleeper.pid().to_string()).unwrap();
        remove_with_children(old.path()).unwrap();
        let new = scratch.create("task");
        std::fs::write(new.path().join("cgroup.procs"), sleeper.pid().to_string()).unwrap();
        assert_eq!(callers.cgroup_of(sleeper.pid()).unwrap(), Some(new.id()));
    }
}

/// The kernel can give the id of a dead thread to a new process in another cgroup. The old
/// descriptor is still kept under this id. It must not be used for the new process.
#[test]
#[ignore = "needs root"]
fn a_reused_pid_is_looked_up_again() {
    let scratch = scratch();
    let old = scratch.create("old");
    let new = scratch.create("new");
    for callers in both(&scratch.root) {
        let recycled = (0..20).find_map(|_| {
            let sleeper = Sleeper::inside(old.path());
            let pid = sleeper.pid();
            assert_eq!(callers.cgroup_of(pid).unwrap(), Some(old.id()));
            drop(sleeper);
            spawn_with_pid(pid)
        });
        let recycled = recycled.expect("the kernel gives a number again");
        let pid = recycled.0.id();
        std::fs::write(new.path().join("cgroup.procs"), pid.to_string()).unwrap();
        assert_eq!(callers.cgroup_of(pid).unwrap(), Some(new.id()));
    }
}

/// Starts a process with the id `pid`, by means of `ns_last_pid`. `None` if another process on the
/// machine got this id first.
fn spawn_with_pid(pid: u32) -> Option<KillOnDrop> {
    std::fs::write("/proc/sys/kernel/ns_last_pid", (pid - 1).to_string()).ok()?;
    let child = KillOnDrop(Command::new("sleep").arg("600").spawn().unwrap());
    (child.0.id() == pid).then_some(child)
}

struct KillOnDrop(std::process::Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_maps_stay_within_their_bounds_and_keep_what_is_used() {
    let mut map = BoundedMap::new(8);
    map.insert(0, 'a');
    for key in 1..100 {
        map.insert(key, 'b');
        assert_eq!(map.get(&0), Some(&'a'), "used all the time");
        assert!(map.recent.len() + map.older.len() <= 8);
    }
    assert_eq!(map.get(&1), None);
    map.remove(&0);
    assert_eq!(map.get(&0), None);
}
