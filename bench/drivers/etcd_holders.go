// One process of a fleet of etcd's own Go client, in the protocol of holders.py.
//
// Each client has its own connections to all endpoints, one concurrency.Session and one concurrency.Mutex. With the argument
// "version", the program prints the version of the client.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/version"
	"go.uber.org/zap"
)

// The roles and the bound on opening are those of holders.py.
const (
	rolePeriod = 20
	waiter     = 9
	watcher    = 19
	openers    = 4
)

// The client finds a silent node only by gRPC's pings, which are off by default. gRPC allows no shorter interval.
const (
	pingInterval = 10 * time.Second
	pingTimeout  = 3 * time.Second
)

type order struct {
	Address struct {
		Endpoints []string
		CA        string
		TTL       int
	}
	Clients, First, Step int
	Seconds              float64
}

// sample has the fields of reconnecting.verdict.Sample. Go reports a handshake only once the node has answered it.
type sample struct {
	Holders            int     `json:"holders"`
	LocksLost          int     `json:"locks_lost"`
	WaitsEnded         int     `json:"waits_ended"`
	HandshakesBegun    int     `json:"handshakes_begun"`
	HandshakesFinished int     `json:"handshakes_finished"`
	Stalest            float64 `json:"stalest_seconds"`
	LeastMargin        float64 `json:"least_margin_seconds"`
	Error              string  `json:"error"`
}

// fleet holds the clients of this process. The mutex guards the fields below it.
type fleet struct {
	order     order
	tls       *tls.Config
	mutex     sync.Mutex
	sample    sample
	renewedAt map[string]time.Time
	lastKey   string
}

func (f *fleet) update(change func()) {
	f.mutex.Lock()
	defer f.mutex.Unlock()
	change()
}

func (f *fleet) open(number int) error {
	quiet := zap.NewProductionConfig()
	quiet.Level = zap.NewAtomicLevelAt(zap.FatalLevel)
	quiet.Sampling = nil // its counters would take 400 KiB for each client
	client, err := clientv3.New(clientv3.Config{
		Endpoints:            f.order.Address.Endpoints,
		TLS:                  f.tls,
		DialKeepAliveTime:    pingInterval,
		DialKeepAliveTimeout: pingTimeout,
		LogConfig:            &quiet,
	})
	if err != nil {
		return err
	}
	session, err := concurrency.NewSession(client, concurrency.WithTTL(f.order.Address.TTL))
	if err != nil {
		return err
	}
	ctx, prefix := context.Background(), fmt.Sprintf("customers/fleet/%d/", number)
	key := prefix + "lock"
	if err := concurrency.NewMutex(session, key).Lock(ctx); err != nil {
		return err
	}
	// A second channel for the session's own renewals; it adds no request.
	renewals, err := client.KeepAlive(ctx, session.Lease())
	if err != nil {
		return err
	}
	var neighbour string
	f.update(func() {
		neighbour, f.lastKey = f.lastKey, key
		f.renewedAt[key] = time.Now()
	})
	go f.followRenewals(key, renewals)
	if number%rolePeriod == waiter && neighbour != "" {
		go f.countEnd(func() error { return concurrency.NewMutex(session, neighbour).Lock(ctx) })
	} else if number%rolePeriod == watcher {
		go f.countEnd(func() (err error) {
			for response := range client.Watch(ctx, prefix, clientv3.WithPrefix()) {
				err = response.Err()
			}
			return err
		})
	}
	return nil
}

// followRenewals counts the lock as lost when the channel closes, which also ends the session.
func (f *fleet) followRenewals(key string, renewals <-chan *clientv3.LeaseKeepAliveResponse) {
	for range renewals {
		f.update(func() {
			margin := float64(f.order.Address.TTL) - time.Since(f.renewedAt[key]).Seconds()
			f.sample.LeastMargin = math.Min(f.sample.LeastMargin, margin)
			f.renewedAt[key] = time.Now()
		})
	}
	f.update(func() { f.sample.LocksLost++ })
}

func (f *fleet) countEnd(wait func() error) {
	err := wait()
	f.update(func() {
		if f.sample.WaitsEnded == 0 {
			log.Printf("the first wait or watch to end: %v", err)
		}
		f.sample.WaitsEnded++
	})
}

func (f *fleet) openOnSchedule() {
	began, slots := time.Now(), make(chan struct{}, openers)
	for number := f.order.First; number < f.order.Clients; number += f.order.Step {
		seconds := f.order.Seconds * float64(number) / float64(f.order.Clients)
		time.Sleep(time.Until(began.Add(time.Duration(seconds * float64(time.Second)))))
		slots <- struct{}{}
		go func(number int) {
			if err := f.open(number); err != nil {
				f.update(func() { f.sample.Error = err.Error() })
			}
			<-slots
		}(number)
	}
}

func (f *fleet) takeSample() (taken sample) {
	f.update(func() {
		taken = f.sample
		taken.Holders = len(f.renewedAt)
		for _, at := range f.renewedAt {
			taken.Stalest = math.Max(taken.Stalest, time.Since(at).Seconds())
		}
		f.sample.LeastMargin = float64(f.order.Address.TTL)
	})
	return taken
}

func newFleet(line []byte) (*fleet, error) {
	f := &fleet{renewedAt: map[string]time.Time{}}
	if err := json.Unmarshal(line, &f.order); err != nil {
		return nil, err
	}
	authority, err := os.ReadFile(f.order.Address.CA)
	if err != nil {
		return nil, err
	}
	f.tls = &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12}
	f.tls.RootCAs.AppendCertsFromPEM(authority)
	f.tls.VerifyConnection = func(tls.ConnectionState) error {
		f.update(func() { f.sample.HandshakesBegun++; f.sample.HandshakesFinished++ })
		return nil
	}
	f.sample.LeastMargin = float64(f.order.Address.TTL)
	return f, nil
}

func main() {
	if len(os.Args) > 1 && os.Args[1] == "version" {
		fmt.Println(version.Version)
		return
	}
	input, output := bufio.NewScanner(os.Stdin), json.NewEncoder(os.Stdout)
	input.Scan()
	f, err := newFleet(input.Bytes())
	if err != nil {
		log.Fatal(err)
	}
	go f.openOnSchedule()
	for hasLine := true; hasLine; hasLine = input.Scan() {
		if err := output.Encode(f.takeSample()); err != nil {
			log.Fatal(err)
		}
	}
}
