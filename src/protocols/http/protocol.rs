//! Plugs the HTTP API and the monitoring port into a node.

use std::sync::Arc;

use matrixkv_base::config::Config;
use matrixkv_env::Task;
use matrixkv_node::{
    NodeHandles, Protocol, Service,
    gateway::Gateway,
    port::{Port, PortContext, PortType},
};

use crate::{api, monitor::MonitorHandler};

/// The HTTP API for clients and administrators, with the web console.
pub struct HttpApi;

impl Protocol for HttpApi {
    fn port(&self, config: &Config) -> Option<(PortType, String)> {
        Some((PortType::Http, config.http_address.clone()?))
    }

    fn start(&self, node: &NodeHandles) -> Arc<dyn Service> {
        Arc::new(ApiService(node.gateway.clone()))
    }
}

struct ApiService(Gateway);

impl Service for ApiService {
    fn serve(self: Arc<Self>, port: Option<Port>, context: PortContext) -> Task {
        Box::pin(async move {
            if let Some(port) = port {
                api::serve(self.0.clone(), port, &context).await;
            }
        })
    }
}

/// The port at `monitor.addr`, which serves health, readiness and metrics without credentials.
pub struct MonitoringProtocol;

impl Protocol for MonitoringProtocol {
    fn port(&self, config: &Config) -> Option<(PortType, String)> {
        Some((PortType::Monitor, config.monitor_addr.clone()?))
    }

    fn start(&self, node: &NodeHandles) -> Arc<dyn Service> {
        Arc::new(MonitoringService(node.gateway.clone()))
    }
}

struct MonitoringService(Gateway);

impl Service for MonitoringService {
    fn serve(self: Arc<Self>, port: Option<Port>, context: PortContext) -> Task {
        Box::pin(async move {
            if let Some(port) = port {
                port.serve_routes(&context, Arc::new(MonitorHandler(self.0.clone()))).await;
            }
        })
    }

    fn serves_clients(&self) -> bool {
        false
    }
}
