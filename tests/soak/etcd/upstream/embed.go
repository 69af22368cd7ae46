// Package embed stands in for go.etcd.io/etcd/server/v3/embed, by which the tests of Kubernetes start a single member.
package embed

import (
	"net/url"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.uber.org/zap"
	"matrixkv/cluster"
)

const DefaultMaxTxnOps uint = 128

type Config struct {
	ExperimentalWatchProgressNotifyInterval time.Duration

	// Kubernetes sets the other fields, and they have no effect.
	Name                string
	Dir                 string
	InitialCluster      string
	UnsafeNoFsync       bool
	ListenClientUrls    []url.URL
	ListenPeerUrls      []url.URL
	AdvertiseClientUrls []url.URL
	AdvertisePeerUrls   []url.URL
	ClientTLSInfo       transport.TLSInfo
	ZapLoggerBuilder    *zap.Logger
}

func NewConfig() *Config { return new(Config) }

func NewZapLoggerBuilder(logger *zap.Logger) *zap.Logger { return logger }

func (*Config) InitialClusterFromName(name string) string { return name }

type Etcd struct {
	Server Server
	errors chan error
}

func StartEtcd(config *Config) (*Etcd, error) {
	started, err := cluster.Start(cluster.Options{Size: 1, ProgressInterval: config.ExperimentalWatchProgressNotifyInterval})
	if err != nil {
		return nil, err
	}
	ready := make(chan struct{})
	close(ready)
	return &Etcd{Server: Server{cluster: started, ready: ready}, errors: make(chan error)}, nil
}

func (etcd *Etcd) Err() <-chan error { return etcd.errors }

func (etcd *Etcd) Close() {
	etcd.Server.Stop()
	close(etcd.errors)
}

type Server struct {
	cluster *cluster.Cluster
	ready   chan struct{}
}

func (server Server) ReadyNotify() <-chan struct{} { return server.ready }

func (server Server) Stop() { server.cluster.Remove() }

func (server Server) Cluster() Members { return server.cluster.Nodes }

type Members []*cluster.Node

func (members Members) ClientURLs() (urls []string) {
	for _, node := range members {
		urls = append(urls, "http://"+node.Address())
	}
	return urls
}
