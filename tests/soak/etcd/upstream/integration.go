// Package integration stands in for go.etcd.io/etcd/tests/v3/integration, by which the tests of etcd start clusters. The tests dictate
// the names, also the private ones, since the suite "server" lies inside this package.
package integration

import (
	"context"
	"math/rand"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/testutil"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"matrixkv/cluster"
)

const (
	ThroughProxy       = false
	RequestWaitTimeout = 5 * time.Second
	requestTimeout     = 20 * time.Second

	// The defaults of both servers. etcd's own harness ticks ten times as fast.
	tickDuration  = 100 * time.Millisecond
	electionTicks = 10

	// etcd's default for --max-request-bytes, which is fixed in MatrixKV.
	requestBytesMax = 1536 * 1024
)

func check(t testutil.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("stand-in: %v", err)
	}
}

func BeforeTest(testutil.TB) {}

type ClusterConfig struct {
	Size                     int
	UseBridge                bool
	SkipCreatingClient       bool
	MaxRequestBytes          uint
	ClientMaxCallSendMsgSize int
	ClientMaxCallRecvMsgSize int
}

type ClusterV3 struct {
	Members []*member
	// One client for each member, or nil after TakeClient.
	clients []*clientv3.Client

	config  ClusterConfig
	running *cluster.Cluster
}

func NewClusterV3(t testutil.TB, config *ClusterConfig) *ClusterV3 {
	if config.MaxRequestBytes != 0 && config.MaxRequestBytes != requestBytesMax {
		// main.py knows this prefix as LEFT_OUT.
		panic("left out: MatrixKV has no setting for MaxRequestBytes")
	}
	running, err := cluster.Start(cluster.Options{Size: config.Size})
	check(t, err)
	t.Cleanup(running.Remove)
	clus := &ClusterV3{config: *config, running: running}
	for _, node := range running.Nodes {
		added := &member{node: node, owner: clus}
		if config.UseBridge {
			added.bridge, err = openBridge(node.Address())
			check(t, err)
		}
		clus.Members = append(clus.Members, added)
		if !config.SkipCreatingClient {
			client, err := NewClientV3(added)
			check(t, err)
			clus.clients = append(clus.clients, client)
		}
	}
	return clus
}

func (clus *ClusterV3) Terminate(t testutil.TB) {
	CloseClients(t, clus.clients)
	clus.running.Remove()
}

func (clus *ClusterV3) Client(index int) *clientv3.Client { return clus.clients[index] }

func (clus *ClusterV3) RandClient() *clientv3.Client {
	return clus.Client(rand.Intn(len(clus.clients)))
}

// TakeClient leaves it to the test to close the client.
func (clus *ClusterV3) TakeClient(index int) { clus.clients[index] = nil }

// ClusterClient returns a new client that knows all members.
func (clus *ClusterV3) ClusterClient() (*clientv3.Client, error) {
	var urls []string
	for _, each := range clus.Members {
		urls = append(urls, each.GRPCURL())
	}
	return clus.connect(urls...)
}

func (clus *ClusterV3) connect(urls ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:          urls,
		DialTimeout:        RequestWaitTimeout,
		DialOptions:        []grpc.DialOption{grpc.WithBlock()},
		MaxCallSendMsgSize: clus.config.ClientMaxCallSendMsgSize,
		MaxCallRecvMsgSize: clus.config.ClientMaxCallRecvMsgSize,
	})
}

func (clus *ClusterV3) WaitLeader(t testutil.TB) int { return clus.waitLeader(t, clus.Members) }

// waitLeader returns the index of the leader among the candidates.
func (clus *ClusterV3) waitLeader(t testutil.TB, candidates []*member) int {
	deadline := time.Now().Add(3 * requestTimeout)
	for time.Now().Before(deadline) {
		for index, candidate := range candidates {
			if candidate.isLeader() {
				return index
			}
		}
		time.Sleep(tickDuration)
	}
	t.Fatal("stand-in: no leader was elected in time")
	return 0
}

type member struct {
	ServerConfig serverConfig

	node   *cluster.Node
	bridge *bridge
	owner  *ClusterV3
}

type serverConfig struct{}

// ReqTimeout is what etcd computes from its default election timeout.
func (serverConfig) ReqTimeout() time.Duration { return 7 * time.Second }

func (m *member) GRPCURL() string {
	if m.bridge == nil {
		return "http://" + m.node.Address()
	}
	return "http://" + m.bridge.listener.Addr().String()
}

func (m *member) Bridge() *bridge { return m.bridge }

func (m *member) ElectionTimeout() time.Duration { return electionTicks * tickDuration }

func (m *member) Stop(testutil.TB) { m.node.Kill() }

func (m *member) Terminate(t testutil.TB) { m.Stop(t) }

func (m *member) StopNotify() <-chan struct{} { return m.node.Exited() }

func (m *member) Restart(t testutil.TB) error {
	// Most tests ignore the result.
	check(t, m.node.Start())
	m.node.WaitListening(RequestWaitTimeout)
	return nil
}

func (m *member) WaitOK(t testutil.TB) { check(t, m.node.WaitHealthy()) }

func (m *member) WaitStarted(t testutil.TB) { m.WaitOK(t) }

// isLeader asks past the bridge, which the test may have paused.
func (m *member) isLeader() bool {
	select {
	case <-m.node.Exited():
		return false
	default:
	}
	client, err := m.owner.connect(m.node.Address())
	if err != nil {
		return false
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), m.ElectionTimeout())
	defer cancel()
	status, err := toGRPC(client).Maintenance.Status(ctx, &etcdserverpb.StatusRequest{})
	return err == nil && status.Leader == status.Header.MemberId
}

func NewClient(_ testutil.TB, config clientv3.Config) (*clientv3.Client, error) {
	return clientv3.New(config)
}

func NewClientV3(m *member) (*clientv3.Client, error) { return m.owner.connect(m.GRPCURL()) }

func CloseClients(_ testutil.TB, clients []*clientv3.Client) {
	for _, client := range clients {
		if client != nil {
			client.Close()
		}
	}
}

// WaitClientV3 returns when the client can read.
func WaitClientV3(t testutil.TB, kv clientv3.KV) {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	for {
		if _, err := kv.Get(ctx, "/"); err == nil {
			return
		}
		check(t, ctx.Err())
		time.Sleep(tickDuration)
	}
}

// MakeMultiNodeClients returns a function that connects to a random member, and adds each new client to the list.
func MakeMultiNodeClients(t testutil.TB, clus *ClusterV3, list *[]*clientv3.Client) func() *clientv3.Client {
	return clus.clientMaker(t, len(clus.Members), list)
}

// MakeSingleNodeClients is like MakeMultiNodeClients, with the first member alone.
func MakeSingleNodeClients(t testutil.TB, clus *ClusterV3, list *[]*clientv3.Client) func() *clientv3.Client {
	return clus.clientMaker(t, 1, list)
}

func (clus *ClusterV3) clientMaker(t testutil.TB, choices int, list *[]*clientv3.Client) func() *clientv3.Client {
	var listMutex sync.Mutex
	return func() *clientv3.Client {
		client, err := NewClientV3(clus.Members[rand.Intn(choices)])
		check(t, err)
		listMutex.Lock()
		*list = append(*list, client)
		listMutex.Unlock()
		return client
	}
}

type grpcAPI struct {
	Cluster     etcdserverpb.ClusterClient
	Election    v3electionpb.ElectionClient
	KV          etcdserverpb.KVClient
	Lease       etcdserverpb.LeaseClient
	Lock        v3lockpb.LockClient
	Maintenance etcdserverpb.MaintenanceClient
	Watch       etcdserverpb.WatchClient
}

func toGRPC(client *clientv3.Client) grpcAPI {
	connection := client.ActiveConnection()
	return grpcAPI{
		Cluster:     etcdserverpb.NewClusterClient(connection),
		Election:    v3electionpb.NewElectionClient(connection),
		KV:          etcdserverpb.NewKVClient(connection),
		Lease:       etcdserverpb.NewLeaseClient(connection),
		Lock:        v3lockpb.NewLockClient(connection),
		Maintenance: etcdserverpb.NewMaintenanceClient(connection),
		Watch:       etcdserverpb.NewWatchClient(connection),
	}
}
