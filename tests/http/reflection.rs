//! Server reflection, which tools such as `grpcurl` use to learn the services and messages of a server.

use common::{Server, calls::block_on};
use prost::Message;
use prost_types::FileDescriptorProto;
use tonic::transport::Endpoint;

const SERVICES: [&str; 9] = [
    "etcdserverpb.Auth",
    "etcdserverpb.Cluster",
    "etcdserverpb.KV",
    "etcdserverpb.Lease",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Watch",
    "grpc.health.v1.Health",
    "v3electionpb.Election",
    "v3lockpb.Lock",
];

macro_rules! check_reflection {
    ($version:ident, $server:expr) => {{
        use tonic_reflection::pb::$version::{
            ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
            server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
        };
        let channel = Endpoint::from_shared($server.endpoint()).unwrap().connect().await.unwrap();
        let requests = [
            MessageRequest::ListServices(String::new()),
            MessageRequest::FileContainingSymbol("etcdserverpb.KV".to_owned()),
        ];
        let requests =
            requests.map(|request| ServerReflectionRequest { host: String::new(), message_request: Some(request) });
        let mut client = ServerReflectionClient::new(channel);
        let answers = client.server_reflection_info(tokio_stream::iter(requests)).await.unwrap();
        let mut answers = answers.into_inner();
        let Some(MessageResponse::ListServicesResponse(list)) =
            answers.message().await.unwrap().unwrap().message_response
        else {
            panic!("no list of services")
        };
        let mut services: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
        services.sort();
        let reflection = concat!("grpc.reflection.", stringify!($version), ".ServerReflection");
        assert_eq!(services.iter().filter(|service| *service != reflection).collect::<Vec<_>>(), SERVICES);
        let Some(MessageResponse::FileDescriptorResponse(files)) =
            answers.message().await.unwrap().unwrap().message_response
        else {
            panic!("no file")
        };
        let file = FileDescriptorProto::decode(&*files.file_descriptor_proto[0]).unwrap();
        let kv = file.service.iter().find(|service| service.name() == "KV").expect("the file has the service");
        assert!(kv.method.iter().any(|method| method.name() == "Range"));
    }};
}

#[test]
fn reflection_returns_services_and_their_proto_files() {
    let server = Server::start(common::actd(), &[]);
    block_on(async {
        check_reflection!(v1, server);
        check_reflection!(v1alpha, server);
    });
}
