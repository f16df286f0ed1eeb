package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/quorumlock/quorumlock/redlock"
)

const (
	// requestTimeout limits how long a request waits for its tenant's owner. A handoff takes
	// milliseconds, but recovering from a crash can take up to one TTL.
	requestTimeout = 5 * time.Second
	retryInterval  = 25 * time.Millisecond
	// forwardedHeader marks a request from another instance, which is never forwarded again.
	forwardedHeader = "Tenants-Forwarded"
)

// errNoOwner means that the order was definitely not recorded, so it is safe to retry.
var errNoOwner = errors.New("no instance is currently serving the tenant")

// service is one instance of the order service.
type service struct {
	db       database
	spreader *redlock.Spreader
	client   *http.Client // forwards requests
	journals sync.Map     // maps each tenant being served to its *journal
}

func newService(locker *redlock.Locker, db database, maxTenants int) (s *service, err error) {
	s = &service{db: db, client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 100}}}
	s.spreader, err = locker.NewSpreader(redlock.SpreadConfig{
		Prefix:  "tenants/",
		List:    db.tenants,
		Serve:   s.serve,
		MaxKeys: maxTenants,
	})
	return s, err
}

// serve keeps a tenant's journal open for as long as this instance owns the tenant.
func (s *service) serve(ctx context.Context, tenant string) error {
	j, err := s.db.open(tenant)
	if err != nil {
		return err // Serve is retried; after three failures, the tenant moves
	}
	s.journals.Store(tenant, j)
	<-ctx.Done()
	s.journals.CompareAndDelete(tenant, j)
	return j.close()
}

func (s *service) routes() *http.ServeMux {
	mux := http.NewServeMux()
	mux.HandleFunc("POST /tenants/{tenant}/orders", s.handleOrder)
	mux.HandleFunc("GET /ready", func(w http.ResponseWriter, _ *http.Request) {
		if err := s.spreader.Ready(); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
		}
	})
	return mux
}

// handleOrder creates an order and responds with its number. During a handoff, the instance that
// received the original request retries, so the client sees only a short delay.
func (s *service) handleOrder(w http.ResponseWriter, r *http.Request) {
	ctx, cancel := context.WithTimeout(r.Context(), requestTimeout)
	defer cancel()

	forwarded := r.Header.Get(forwardedHeader) != ""
	answer, err := s.orderOrForward(ctx, r, forwarded)
	for isSafeToRetry(err) && !forwarded {
		if !sleep(ctx, retryInterval) {
			break
		}
		answer, err = s.orderOrForward(ctx, r, forwarded)
	}

	switch {
	case err == nil:
		_, _ = io.WriteString(w, answer)
	case !isSafeToRetry(err):
		http.Error(w, err.Error(), http.StatusInternalServerError)
	case forwarded:
		http.Error(w, err.Error(), http.StatusMisdirectedRequest)
	default:
		w.Header().Set("Retry-After", "1")
		http.Error(w, err.Error(), http.StatusServiceUnavailable)
	}
}

// isSafeToRetry reports whether err means that the order was definitely not recorded.
func isSafeToRetry(err error) bool {
	return errors.Is(err, errNoOwner) ||
		errors.Is(err, redlock.ErrHeld) ||
		errors.Is(err, redlock.ErrNoQuorum) ||
		errors.Is(err, redlock.ErrExpired)
}

// orderOrForward makes one attempt to record an order, here or on the instance that owns the tenant.
func (s *service) orderOrForward(ctx context.Context, r *http.Request, forwarded bool) (string, error) {
	answer, err := s.order(ctx, r.PathValue("tenant"))

	held, isElsewhere := errors.AsType[*redlock.HeldError](err)
	if isElsewhere && held.Name != "" && !forwarded {
		answer, err = s.forward(ctx, held.Name, r)
	}
	return answer, err
}

// order records an order if this instance owns the tenant.
func (s *service) order(ctx context.Context, tenant string) (answer string, err error) {
	owned := false
	err = s.spreader.Do(ctx, tenant, func(ctx context.Context) error {
		owned = true
		j, isOpen := s.journals.Load(tenant)
		if !isOpen { // serve is still starting up, or has failed
			return errNoOwner
		}
		number, err := j.(*journal).add(redlock.FromContext(ctx).Fence())
		answer = fmt.Sprintln(number)
		return err
	})
	if !owned && ctx.Err() != nil { // the request timed out before its owner was found
		return "", fmt.Errorf("%w: %v", errNoOwner, err)
	}
	return answer, err
}

// forward sends a request to the instance at addr. If an established connection breaks, the order
// may have been recorded, so the only network error reported as errNoOwner is a failure to connect.
func (s *service) forward(ctx context.Context, addr string, r *http.Request) (answer string, _ error) {
	request, err := http.NewRequestWithContext(ctx, r.Method, "http://"+addr+r.URL.RequestURI(), nil)
	if err != nil {
		return "", err
	}
	request.Header.Set(forwardedHeader, "1")

	response, err := s.client.Do(request)
	if failed, ok := errors.AsType[*net.OpError](err); ok && failed.Op == "dial" {
		return "", fmt.Errorf("%w: %v", errNoOwner, err)
	}
	if err != nil {
		return "", err
	}
	defer response.Body.Close()

	body, err := io.ReadAll(response.Body)
	switch response.StatusCode {
	case http.StatusOK:
		return string(body), err
	case http.StatusMisdirectedRequest:
		return "", errNoOwner
	}
	return "", fmt.Errorf("%s: %s: %s", addr, response.Status, body)
}

// sleep waits for d. It returns false if ctx is done first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return ctx.Err() == nil
	case <-ctx.Done():
		return false
	}
}
