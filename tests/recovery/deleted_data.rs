//! Tests a member whose data directory is deleted while it runs.

use std::fs;

use common::{Client, eventually};

use crate::{
    recovery::space::files_below,
    support::{start, wait_until_applied_is_recorded},
};

#[tokio::test]
async fn a_stop_creates_no_files_in_a_deleted_data_directory() {
    let mut server = start(&[]);
    let mut client = Client::connect(&server).await;
    eventually("the first checkpoint", || server.data_dir().join("member/store/APPLIED").exists());
    client.set("k", "").await;
    wait_until_applied_is_recorded(&mut client, &server.data_dir()).await;
    // A recursive deletion removes a directory after its files, and fails if there is a new one by then.
    eventually("all files are deleted", || {
        let files = files_below(&server.data_dir());
        files.iter().for_each(|(path, _)| _ = fs::remove_file(path));
        files.is_empty()
    });
    server.terminate();
    assert_eq!(files_below(&server.data_dir()), []);
    assert!(server.log().contains("the data directory was deleted"), "{}", server.log());
}
