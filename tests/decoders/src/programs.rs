//! What other programs send or print: kubelets, Docker, systemd, browsers and databases.

pub(crate) fn other_program(bytes: &[u8]) {
    keyhole_node_fs::tasks::decoders::request(bytes);
    let text = String::from_utf8_lossy(bytes);
    keyhole_node_fs::kernel::decoders::status_text(&text);
    keyhole_commands::decoders::url(&text);
    keyhole_rotator::sources::decoders::database_reply(&text);
}
