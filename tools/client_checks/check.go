// Calls the node at the given URL with the generated Go client. generated_clients.py runs this program.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	api "github.com/GIT_USER_ID/GIT_REPO_ID"
)

func must[T any](value T, _ *http.Response, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func require(condition bool, claim string) {
	if !condition {
		log.Fatal("it is not true that Go ", claim)
	}
	fmt.Println("ok: Go", claim)
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	configuration := api.NewConfiguration()
	configuration.Servers[0].URL = os.Args[1]
	client := api.NewAPIClient(configuration)
	locks, sessions := client.LocksAPI, client.SessionsAPI
	session := must(sessions.OpenSession(ctx).OpenRequest(api.OpenRequest{TtlMs: 60_000}).Execute()).Session
	requestID := int64(1 << 32)
	acquire := func(mode api.Mode, keys ...string) (*api.Grant, *http.Response, error) {
		requestID++
		request := api.AcquireRequest{Keys: keys}
		request.SetSession(session)
		request.SetMode(mode)
		request.SetRequestId(api.OptionalRequestId{Int64: &requestID})
		return locks.Acquire(ctx).AcquireRequest(request).Execute()
	}

	grant := must(acquire(api.EXCLUSIVE, "go/1"))
	token := grant.Token
	require(token > 1<<32 && *grant.GetFence().Int64 == token, fmt.Sprint("takes a lock with token ", token))
	require(must(locks.ListLocks(ctx).Key("go/1").Execute()).Holders[0].Token == token, "reads the lock")
	require(must(locks.ListLocks(ctx).Prefix("go/").Execute()).Locks[0].Key == "go/1", "lists the lock")
	_, _, err := acquire(api.EXCLUSIVE, "go/1")
	require(err.(*api.GenericOpenAPIError).Model().(api.Problem).Code == "held", "reads a refusal")
	renewed := must(sessions.RenewSession(ctx).SessionRequest(api.SessionRequest{Session: session}).Execute())
	require(renewed.RemainingMs > 0, "renews the session")
	release := api.ReleaseRequest{Session: session, Token: token}
	require(must(locks.Release(ctx).ReleaseRequest(release).Execute()).Released, "releases the lock")

	require(must(acquire(api.SHARED, "go/1")).GetPrevious().Previous.Token == token, "reads the previous hold")
	grant = must(acquire(api.SHARED, "go/1", "go/2"))
	require(grant.GetFence().TokenByKey.AdditionalProperties["go/2"] == float64(grant.Token), "reads fences by key")
	require(grant.GetPrevious().PreviousByKey.AdditionalProperties["go/1"] != nil, "reads previous holds by key")
	require(len(must(client.NodeAPI.Cluster(ctx).Execute()).Nodes) == 3, "reads the cluster's status")
	var newer api.EventGone
	err = json.Unmarshal([]byte(`{"reason": "new", "detail": "", "first_revision": 1, "new": 1}`), &newer)
	require(err == nil && newer.Reason == "new", "accepts a new field and a new value")
}
