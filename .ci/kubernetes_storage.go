// Package testserver starts the servers for Kubernetes' storage tests. `.ci/full kubernetes_storage` adds this file to
// Kubernetes' package of that name, and renames the original RunEtcd to runEmbeddedEtcd.
package testserver

import (
	"bytes"
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// RunEtcd starts three servers of the program $RAFTKV until the test ends, and returns a client of all three. Of the
// configuration, only the certificates apply. If $RAFTKV is empty, it starts etcd, for comparison.
func RunEtcd(t testing.TB, config *embed.Config) *kubernetes.Client {
	// .ci/full counts these lines.
	t.Log("uses a server:", t.Name())
	if os.Getenv("RAFTKV") == "" {
		return runEmbeddedEtcd(t, config)
	}

	peers := fmt.Sprintf("1=127.0.0.1:%s,2=127.0.0.1:%s,3=127.0.0.1:%s", freePort(), freePort(), freePort())
	options := []string{"--peers", peers, "--data-dir", t.TempDir()}
	clientConfig := clientv3.Config{Logger: zap.NewNop()}
	scheme := "http"
	if config != nil && !config.ClientTLSInfo.Empty() {
		files := config.ClientTLSInfo
		options = append(options,
			"--client-tls", files.CertFile, "--client-tls-key", files.KeyFile, "--client-tls-ca", files.TrustedCAFile)
		tls, err := files.ClientConfig()
		require.NoError(t, err)
		clientConfig.TLS = tls
		scheme = "https"
	}
	for _, id := range []string{"1", "2", "3"} {
		port := freePort()
		startServer(t, append([]string{"server", id, "--etcd-port", port}, options...))
		waitForPort(t, port)
		clientConfig.Endpoints = append(clientConfig.Endpoints, scheme+"://127.0.0.1:"+port)
	}
	for _, endpoint := range clientConfig.Endpoints {
		waitForRead(t, clientConfig, endpoint)
	}

	client, err := kubernetes.New(clientConfig)
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	// Some tests count their requests with these recorders.
	client.KV = storagetesting.NewKVRecorder(client.KV)
	client.Kubernetes = storagetesting.NewKubernetesRecorder(client.Kubernetes)
	return client
}

// startServer runs a server until the test ends. The test fails if the server exits before that.
func startServer(t testing.TB, arguments []string) {
	var log bytes.Buffer
	server := exec.Command(os.Getenv("RAFTKV"), arguments...)
	server.Stderr = &log
	// A test that times out runs no cleanup.
	server.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	require.NoError(t, server.Start())
	t.Cleanup(func() {
		server.Process.Kill()
		server.Wait()
		if server.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGKILL {
			t.Error("a server ended early:", server.ProcessState)
		}
		if t.Failed() {
			t.Logf("%s\n%s", server, &log)
		}
	})
}

// waitForPort waits until a port is open. After a refused connection, gRPC would pause for a second.
func waitForPort(t testing.TB, port string) {
	require.Eventually(t, func() bool { return isOpen(port) }, startTimeout, 5*time.Millisecond, "port %s is closed", port)
}

// waitForRead waits until a server answers a linearizable read.
func waitForRead(t testing.TB, config clientv3.Config, endpoint string) {
	config.Endpoints = []string{endpoint}
	client, err := clientv3.New(config)
	require.NoError(t, err)
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()
	// The client retries while the server is unavailable.
	_, err = client.Get(ctx, "any key")
	require.NoError(t, err)
}

// freePort returns a new port. It is below the ephemeral range, so no outgoing connection takes it before the server.
func freePort() string {
	for {
		port := fmt.Sprint(firstPort + usedPorts.Add(1))
		if !isOpen(port) {
			return port
		}
	}
}

func isOpen(port string) bool {
	connection, err := net.Dial("tcp", "127.0.0.1:"+port)
	if err == nil {
		connection.Close()
	}
	return err == nil
}

const (
	firstPort    = 4000
	startTimeout = 30 * time.Second
)

var usedPorts atomic.Int32
