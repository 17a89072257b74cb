//! A TCP proxy before a peer port.

use std::time::Duration;

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    runtime::{Builder, Runtime},
};

pub struct Proxy {
    pub port: u16,
    target_port: u16,
    /// Dropping it closes the port and all connections.
    runtime: Option<Runtime>,
}

impl Proxy {
    pub fn start(target_port: u16) -> Self {
        let [port] = common::free_ports();
        let mut proxy = Self { port, target_port, runtime: None };
        proxy.restart_after(Duration::ZERO);
        proxy
    }

    pub fn restart_after(&mut self, downtime: Duration) {
        self.runtime = None;
        super::sleep(downtime);
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_io().build().expect("create the runtime");
        let listener = runtime.block_on(TcpListener::bind(("127.0.0.1", self.port))).expect("the port is free");
        let target_port = self.target_port;
        runtime.spawn(async move {
            while let Ok((mut caller, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let mut target = TcpStream::connect(("127.0.0.1", target_port)).await?;
                    caller.set_nodelay(true)?;
                    target.set_nodelay(true)?;
                    copy_bidirectional(&mut caller, &mut target).await
                });
            }
        });
        self.runtime = Some(runtime);
    }
}
