// Package cluster runs servers as child processes of a test. main.py gives each test its own network, so fixed ports are free. It sets:
//
//	CLUSTER_SERVER  "matrixkv" or "etcd"
//	CLUSTER_BINARY  the program of that server
//	CLUSTER_LOGS    the folder for the output of the nodes
package cluster

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	waitTimeout  = time.Minute
	pollInterval = 50 * time.Millisecond
)

var (
	isEtcd = os.Getenv("CLUSTER_SERVER") == "etcd"
	binary = os.Getenv("CLUSTER_BINARY")
	// A test may start many clusters, and each gets a subnet of the loopback addresses.
	subnets atomic.Uint32
)

type Options struct {
	Size int
	// How often etcd tells a quiet watcher the progress, or 0 for its default. MatrixKV has no such setting.
	ProgressInterval time.Duration
}

type Cluster struct {
	Nodes []*Node
	data  string
}

type Node struct {
	host      string
	arguments []string

	mutex   sync.Mutex
	process *os.Process
	exited  chan struct{}
}

// Start returns a cluster that can lose a minority of its nodes.
func Start(options Options) (*Cluster, error) {
	data, err := os.MkdirTemp("", "cluster")
	if err != nil {
		return nil, err
	}
	subnet := subnets.Add(1)
	hosts := make([]string, options.Size)
	for index := range hosts {
		// With three digits the first host sorts first, and founds a cluster of MatrixKV.
		hosts[index] = fmt.Sprintf("127.%d.%d.%d", 1+subnet/256, subnet%256, 100+index)
	}
	cluster := &Cluster{data: data}
	for _, host := range hosts {
		cluster.Nodes = append(cluster.Nodes, &Node{host: host, arguments: arguments(host, hosts, filepath.Join(data, host), options)})
	}
	if err := cluster.form(); err != nil {
		cluster.Remove()
		return nil, err
	}
	return cluster, nil
}

func arguments(host string, hosts []string, data string, options Options) []string {
	if !isEtcd {
		if len(hosts) == 1 {
			return []string{"--host", host, "--data", data}
		}
		return []string{"--host", host, "--data", data, "--peers", strings.Join(hosts, ",")}
	}
	var members []string
	for _, member := range hosts {
		members = append(members, fmt.Sprintf("%s=http://%[1]s:2380", member))
	}
	clientURL, peerURL := "http://"+host+":2379", "http://"+host+":2380"
	return []string{
		"--name", host, "--data-dir", data, "--initial-cluster", strings.Join(members, ","),
		"--listen-client-urls", clientURL, "--advertise-client-urls", clientURL,
		"--listen-peer-urls", peerURL, "--initial-advertise-peer-urls", peerURL,
		"--experimental-watch-progress-notify-interval", options.ProgressInterval.String(),
	}
}

func (cluster *Cluster) form() error {
	for _, node := range cluster.Nodes {
		if err := node.Start(); err != nil {
			return err
		}
	}
	for _, node := range cluster.Nodes {
		if err := node.WaitHealthy(); err != nil {
			return err
		}
	}
	if isEtcd || len(cluster.Nodes) < 3 {
		return nil
	}
	// A shard of MatrixKV begins with one replica.
	first := cluster.Nodes[0]
	return first.waitUntil("every shard has three voters", func() error {
		return exec.Command(binary, "ctl", "--node", first.host+":8080", "settled", "--even", "1000", "--calm", "0", "--wait", "0").Run()
	})
}

// Remove kills the nodes and deletes their data. It may be called twice.
func (cluster *Cluster) Remove() {
	for _, node := range cluster.Nodes {
		node.Kill()
	}
	os.RemoveAll(cluster.data)
}

// Address is where the node serves etcd's API.
func (node *Node) Address() string { return node.host + ":2379" }

// Start does not wait for the node to serve.
func (node *Node) Start() error {
	log, err := os.OpenFile(filepath.Join(os.Getenv("CLUSTER_LOGS"), node.host+".log"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	defer log.Close()
	command := exec.Command(binary, node.arguments...)
	command.Env = []string{"MATRIXKV_ETCD_ADDR=" + node.Address()}
	command.Stdout, command.Stderr = log, log
	if err := command.Start(); err != nil {
		return err
	}
	exited := make(chan struct{})
	go func() {
		command.Wait()
		close(exited)
	}()
	node.mutex.Lock()
	node.process, node.exited = command.Process, exited
	node.mutex.Unlock()
	return nil
}

// Kill sends SIGKILL, and returns when the process has exited.
func (node *Node) Kill() {
	node.mutex.Lock()
	defer node.mutex.Unlock()
	if node.process != nil {
		node.process.Kill()
		<-node.exited
	}
}

// Exited is closed when the node's latest process has exited.
func (node *Node) Exited() <-chan struct{} {
	node.mutex.Lock()
	defer node.mutex.Unlock()
	return node.exited
}

// WaitListening gives up silently after the timeout, because a node may keep its port closed until it has a majority.
func (node *Node) WaitListening(timeout time.Duration) {
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); time.Sleep(pollInterval) {
		if connection, err := net.Dial("tcp", node.Address()); err == nil {
			connection.Close()
			return
		}
	}
}

func (node *Node) WaitHealthy() error {
	client := http.Client{Timeout: 3 * time.Second}
	defer client.CloseIdleConnections()
	return node.waitUntil("it is healthy", func() error {
		response, err := client.Get("http://" + node.Address() + "/health")
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if response.StatusCode != http.StatusOK {
			return errors.New(response.Status)
		}
		return nil
	})
}

func (node *Node) waitUntil(what string, check func() error) error {
	timeout := time.After(waitTimeout)
	for {
		err := check()
		if err == nil {
			return nil
		}
		select {
		case <-node.Exited():
			return fmt.Errorf("node %s has exited before %s", node.host, what)
		case <-timeout:
			return fmt.Errorf("node %s: not so in time: %s: %w", node.host, what, err)
		case <-time.After(pollInterval):
		}
	}
}
