package integration

import (
	"io"
	"net"
	"sync"
)

// A bridge is a TCP proxy in front of a node, by which a test breaks the connections of its clients.
type bridge struct {
	listener net.Listener
	target   string

	mutex    sync.Mutex
	resumed  *sync.Cond
	isPaused bool
	clients  []net.Conn
}

func openBridge(target string) (*bridge, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	proxy := &bridge{listener: listener, target: target}
	proxy.resumed = sync.NewCond(&proxy.mutex)
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go proxy.serve(client)
		}
	}()
	return proxy, nil
}

func (proxy *bridge) serve(client net.Conn) {
	defer client.Close()
	proxy.mutex.Lock()
	for proxy.isPaused {
		proxy.resumed.Wait()
	}
	proxy.clients = append(proxy.clients, client)
	proxy.mutex.Unlock()

	node, err := net.Dial("tcp", proxy.target)
	if err != nil {
		return
	}
	go func() {
		io.Copy(node, client)
		node.Close()
	}()
	io.Copy(client, node)
}

func (proxy *bridge) DropConnections() {
	proxy.mutex.Lock()
	defer proxy.mutex.Unlock()
	for _, client := range proxy.clients {
		client.Close()
	}
	proxy.clients = nil
}

// PauseConnections makes new connections wait. Those that are open go on working.
func (proxy *bridge) PauseConnections() { proxy.setPaused(true) }

func (proxy *bridge) UnpauseConnections() { proxy.setPaused(false) }

func (proxy *bridge) setPaused(isPaused bool) {
	proxy.mutex.Lock()
	defer proxy.mutex.Unlock()
	proxy.isPaused = isPaused
	proxy.resumed.Broadcast()
}
