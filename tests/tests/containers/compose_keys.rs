//! A project's data never gets a new key silently.

use keyhole_tests::manual::Machines;

const PROJECT: &str = "services:
  web:
    {image: app, command: busybox sleep 999, network_mode: none, stop_signal: SIGKILL,
     secrets: [key], volumes: [./data:/data, files:/files]}
volumes: {files: {}}
secrets:
  key: &generated {external: true, x-keyhole: {generate: true}}
  later: *generated
";
const UP: &str = "keyhole docker compose --progress quiet up -d";

#[test]
#[ignore = "needs root"]
fn only_a_restored_or_renamed_project_is_asked_about_its_keys() {
    let mut machines = Machines::default();
    machines.append("node-1", "compose.yaml", PROJECT);
    let mut ok = |command: &str| machines.ok("node-1", command);
    ok("keyhole cluster init && engine && tar -C /usr -c bin/busybox | docker import - app");
    ok(
        "for name in shop blog wiki restored volume; do mkdir -p $name/data; cp compose.yaml $name; done",
    );
    for new in [
        "cd shop",
        "cd blog",
        r"cd blog && touch data/old && sed -i 's/\[key\]/[key, later]/' compose.yaml",
        "cd blog && keyhole docker compose down && cd ../wiki",
    ] {
        let said = ok(&format!("{new} && {UP}"));
        assert!(said.contains("has the only copy") && !said.contains("warning"), "{new}: {said}");
    }

    ok(
        "docker run --rm -v volume_files:/files app busybox touch /files/old && touch restored/data/old",
    );
    let said = ok(&format!("cd restored && ! echo n | script -qec '{UP}' /dev/null"));
    assert!(said.contains("restored/data, but gets new values for restored_key"), "{said}");
    ok("! keyhole secret inspect restored_key");
    ok(&format!(
        "cd restored && echo y | script -qec '{UP}' /dev/null && keyhole secret inspect restored_key"
    ));
    let said = ok(&format!("cd volume && ! KEYHOLE_NEW_KEYS=other {UP}"));
    assert!(said.contains("project volume already has files in the volume"), "{said}");
    ok(&format!("cd volume && KEYHOLE_NEW_KEYS=volume {UP}"));

    let read = "docker exec shop-web-1 busybox cat /run/secrets/key";
    let key = ok(read);
    let said = ok(&format!(
        "cd shop && keyhole docker compose down && cd && mv shop store && cd store && {UP} || [ $? = 1 ]"
    ));
    assert!(said.contains("project store seems to be project shop"), "{said}");
    ok(&format!("cd store && sed -i '1i name: shop' compose.yaml && {UP}"));
    assert_eq!(ok(read), key);

    ok(r"sed -i 's/\[key\]/[{source: later, target: key}]/' store/compose.yaml");
    let said = ok(&format!("cd store && ! echo n | script -qec '{UP}' /dev/null"));
    assert!(said.contains("shop_later replaces shop_key"), "{said}");
    ok("sed -i 's/later: .*/later: {<<: *generated, name: shop_key}/' store/compose.yaml");
    assert!(!ok(&format!("cd store && {UP}")).contains("warning"));
    assert_eq!(ok(read), key);
}

#[test]
#[ignore = "needs root"]
fn a_new_form_applies_from_the_next_rotation() {
    let mut machines = Machines::default();
    machines.append("node-1", "compose.yaml", &PROJECT.replace("true}}", "hex:32}}"));
    let mut ok = |command: &str| machines.ok("node-1", command);
    ok("keyhole cluster init && engine && tar -C /usr -c bin/busybox | docker import - app");
    ok(&format!("mkdir -p shop/data && mv compose.yaml shop && cd shop && {UP}"));
    let read = "docker exec shop-web-1 busybox cat /run/secrets/key";
    let key = ok(&format!("{read} | grep -xE '[0-9a-f]{{64}}'"));

    let said = ok(&format!("cd shop && sed -i s/hex:32/base64:32/ compose.yaml && {UP}"));
    assert!(said.contains("shop_key keeps its value of 64 bytes"), "{said}");
    assert_eq!(ok(read).trim(), key.trim());
    ok("keyhole secret rotate --generate --wait shop_key");
    ok(&format!("test $({read} | base64 -d | wc -c) = 32"));
}
