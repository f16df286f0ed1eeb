/* fences: the fences of one key are unique and rising, also when keys share a fence counter (R5).
 *
 * Each node has a fixed table of counters that never expire, and a hash of the key chooses one. The
 * model has one such counter on each of N nodes. It is used by
 *   key 0        with the attempts 0 ... FIRST-1, each with its own owner;
 *   key 1        with the attempts FIRST ... A-1, when FIRST < A;
 *   other keys   which increase the counters at any time, up to LIMIT.
 *
 * The rule (RIGHT):
 *   grant     A node whose key is free answers f = max(counter + 1, proposal), and stores f in the
 *             counter.
 *   T         The client takes the largest f of a majority of granters.
 *   write-back: a node acknowledges write_back(owner, T) when the key is still this owner's and the
 *             counter is not larger than T, and stores T. Otherwise it refuses, and answers its
 *             counter if the key is still this owner's.
 *   again     A client that is answered a larger counter takes a new T: the larger of the answer
 *             and a fresh proposal. It asks all its granters again. Acknowledgements of the old T
 *             do not count any more.
 *   hand-out  The lease is handed out with T when a majority has answered f = T, or has
 *             acknowledged this T.
 *
 * Messages are delayed without limit, overtake each other, and get lost (a node never carries them
 * out). With REPEATS, a node carries out some grants twice, and the client hears either reply. A
 * node's step and its reply are one step here: a reply that comes later is an attempt that goes on
 * later.
 *
 * Claims:
 *   unique       Two leases on one key never have the same fence.
 *   node order   Where one node has T for two leases on one key, the later grant has the larger
 *                fence.
 *   hand-out     With TIMELY=1, a lease has a larger fence than all leases on its key that were
 *                handed out before it. TIMELY=1 means that leases exclude each other: a key
 *                vanishes only when its attempt has ended. With TIMELY=0, keys vanish at any time.
 *   progress     With PROGRESS=1, in which no key vanishes, every attempt is handed out in the end
 *                (otherwise Spin reports an invalid end state). Each key has one attempt then:
 *                FIRST=1.
 *   one refusal  With PROGRESS=1, A=1 and FRESH > LIMIT, a write-back is refused at most once
 *                because of a larger counter. A fresh proposal must be larger than what other keys
 *                reach meanwhile: clients propose more after each refusal.
 *
 * Left out: counters that are lost with a node's memory (R6), the limit of 2^53, and time. A lease
 * owns a block of 128 fences: a counter T stands for the fences 128 T ... 128 T + 127, so that
 * blocks are disjoint and rising when counters are.
 */

#ifndef N
#define N 3         /* nodes: 2 or 3 */
#endif
#ifndef A
#define A 2         /* attempts: 2 or 3; 1 for PROGRESS */
#endif
#ifndef FIRST
#define FIRST A     /* attempts on key 0 */
#endif
#ifndef LIMIT
#define LIMIT 2     /* other keys increase the counters up to here; 0: there are no other keys */
#endif
#ifndef COUNTERS
#define COUNTERS 1  /* 1: counters begin at 0 or 1; 0: all begin at 0 */
#endif
#ifndef PROPOSALS
#define PROPOSALS 0 /* clients propose this fence, or none */
#endif
#ifndef REPEATS
#define REPEATS 0   /* number of grants that are carried out twice */
#endif
#ifndef ASKED_AGAIN
#define ASKED_AGAIN 0 /* 1: a node that is asked again by the key's owner may answer its counter as it is now */
#endif
#ifndef TIMELY
#define TIMELY 0
#endif
#ifndef PROGRESS
#define PROGRESS 0
#endif
#ifndef FRESH
#define FRESH 4     /* a client proposes a new T up to here; PROGRESS=1 needs more than LIMIT */
#endif
#ifndef ORDER
#define ORDER 1     /* 0: assert uniqueness only, so that a counterexample is one fence in two leases */
#endif

/* The right rule, and wrong ones. */
#define RIGHT         0
#define NO_WRITE_BACK 1  /* T is handed out at once */
#define ANY_OWNER     2  /* a write-back is acknowledged although the key has another owner */
#define OWNER_ONLY    3  /* a write-back is acknowledged however large the counter is. Wrong with REPEATS=1 */
#define LARGER_COUNTS 4  /* a node that has answered a fence larger than T counts as if it had T */
#define OLD_ANSWERS   5  /* acknowledgements of the old T count for the new T */
#define CUT           6  /* a node that finds T too large increases its counter less far, and acknowledges */
#define REFUSE_LARGE  7  /* a client whose write-back is refused gives up. Safe, but wrong with PROGRESS=1 */
#define ANSWER_ONLY   8  /* the new T is the node's answer, never more. Safe, but "one refusal" is wrong */
#define CANARY        9  /* the right rule, with the claim that there are never A leases */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

/*
 * OWNER_ONLY: a write-back that ignores the counter. A write-back stores a round's largest fencing token on the
 * nodes that granted a smaller one. Clients p and q compete for a key on nodes X, Y and Z. X grants token 1 to
 * p, and the key expires on X. Z grants token 2 to p, so p asks X to store 2. Before that request arrives, X
 * grants token 2 to q, the key expires again, and a duplicate grant returns X to p. X now sees p's owner ID and
 * accepts the write-back. Y also grants token 2 to q, so p and q have the same token.
 */

#define PROPOSES (VARIANT == RIGHT || VARIANT == CANARY || VARIANT == OLD_ANSWERS || VARIANT == CUT) /* a new T */
#define AGAIN (PROPOSES || VARIANT == ANSWER_ONLY)

#define NEED (N/2 + 1)
#define AT(a, n) ((a)*N + (n))
#define OWNER(a) ((a) + 1)
#if FIRST < A
#define KEYS 2
#define KEY(a) ((a) >= FIRST)
#else
#define KEYS 1
#define KEY(a) 0
#endif
#define KEY_AT(a, n) (KEY(a)*N + (n))

/* The nodes. */
byte counter[N];
byte owner[KEYS*N];   /* the attempt that has the key, as OWNER(a); 0 for none */
#if REPEATS
byte granted[KEYS*N]; /* f of the last grant */
byte repeats;
#endif

/* The attempts. */
byte fence[A*N];      /* f, or 0 before the grant. While it is larger than T, it does not count */
byte T[A];            /* 0 until a majority has granted */
bit  has[A*N];        /* the node has answered f = T, or has acknowledged T */
#if PROGRESS && A == 1
bit  refused;         /* a write-back was refused because of the counter */
#endif
#if TIMELY
bit  over[A];         /* given up, released, or expired */
#define GOES_ON(a) !over[a]
#else
#define GOES_ON(a) true
#endif

hidden byte f, i, j, count, leases; /* of one step; not part of the state */

inline count_has(x) {
  count = 0;
  for (i : 0 .. N-1) { count = count + has[AT(x, i)] }
}

/* grant: node n grants the free key to a. */
inline grant(a, n, proposal) {
  f = (proposal > counter[n] -> proposal : counter[n] + 1);
  counter[n] = f;
  owner[KEY_AT(a, n)] = OWNER(a);
#if REPEATS
  granted[KEY_AT(a, n)] = f;
#endif
}

/* win: node n has the largest fence of a majority of granters. */
inline win(a, n) {
  T[a] = fence[AT(a, n)];
  has[AT(a, n)] = 1;
#if VARIANT == NO_WRITE_BACK
  for (i : 0 .. N-1) { has[AT(a, i)] = (fence[AT(a, i)] != 0 && fence[AT(a, i)] <= T[a]) }
#endif
  check(a)
}
#define NO_LARGER(a, n, m) (fence[AT(a, m)] != 0 && fence[AT(a, m)] <= fence[AT(a, n)])
#if N == 2
#define MAY_WIN(a, n) (T[a] == 0 && fence[AT(a, n)] != 0 && GOES_ON(a) && \
  NO_LARGER(a, n, 0) + NO_LARGER(a, n, 1) >= NEED)
#else
#define MAY_WIN(a, n) (T[a] == 0 && fence[AT(a, n)] != 0 && GOES_ON(a) && \
  NO_LARGER(a, n, 0) + NO_LARGER(a, n, 1) + NO_LARGER(a, n, 2) >= NEED)
#endif

#if N == 2
#define OUT(a) (has[AT(a, 0)] + has[AT(a, 1)] >= NEED)
#else
#define OUT(a) (has[AT(a, 0)] + has[AT(a, 1)] + has[AT(a, 2)] >= NEED)
#endif

/* A write-back is sent to granters with a smaller fence than T. */
#define WRITES_BACK(a, n) (T[a] != 0 && fence[AT(a, n)] != 0 && fence[AT(a, n)] < T[a])
#if VARIANT == OWNER_ONLY
#define AGREES(a, n) (owner[KEY_AT(a, n)] == OWNER(a))
#elif VARIANT == ANY_OWNER
#define AGREES(a, n) true
#else
#define AGREES(a, n) (owner[KEY_AT(a, n)] == OWNER(a) && counter[n] <= T[a])
#endif
#if VARIANT == LARGER_COUNTS
#define ANSWERED_T(a, n) (fence[AT(a, n)] >= T[a])
#else
#define ANSWERED_T(a, n) (fence[AT(a, n)] == T[a])
#endif

inline write_back(a, n) {
#if VARIANT == CUT
  counter[n] = (counter[n] < T[a] && counter[n] < LIMIT -> (T[a] < LIMIT -> T[a] : LIMIT) : counter[n])
#else
  counter[n] = (counter[n] < T[a] -> T[a] : counter[n])
#endif
}

/* acknowledge: node n carries out the write-back, and the client hears it. */
inline acknowledge(a, n) {
  write_back(a, n);
#if REPEATS
  fence[AT(a, n)] = (owner[KEY_AT(a, n)] == OWNER(a) -> granted[KEY_AT(a, n)] : fence[AT(a, n)]); /* for the node order */
#endif
  has[AT(a, n)] = 1
}

/* again: the client takes a larger T, and forgets the acknowledgements of the old one. */
inline again(a, larger) {
  T[a] = larger;
#if VARIANT != OLD_ANSWERS
  for (i : 0 .. N-1) { has[AT(a, i)] = 0 }
#endif
}

/* check: one more node has T. */
inline check(a) {
  count_has(a);
  if
  :: count >= NEED ->
     f = (count == NEED); /* the lease is handed out in this step */
     leases = 1;
     for (j : 0 .. A-1) {
       count_has(j);
       if
       :: j != a && count >= NEED ->
          leases++;
          if
          :: KEY(j) == KEY(a) ->
             assert(T[a] != T[j]);
#if TIMELY
             assert(!f || T[j] < T[a]);
#endif
             for (i : 0 .. N-1) {
               if
               :: ORDER && has[AT(a, i)] && has[AT(j, i)] ->
                  assert((fence[AT(a, i)] < fence[AT(j, i)]) == (T[a] < T[j]))
               :: else
               fi
             }
          :: else
          fi
       :: else
       fi
     }
#if VARIANT == CANARY
     assert(leases < A)
#endif
  :: else
  fi
}

/* What can happen between attempt a and node n. */
#define FREE(a, n) (owner[KEY_AT(a, n)] == 0)
#define GRANTS(a, n, proposal) \
  :: d_step { FREE(a, n) && fence[AT(a, n)] == 0 -> grant(a, n, proposal); fence[AT(a, n)] = f }
#if REPEATS
#define REPEATED(a, n, proposal) \
  :: d_step { FREE(a, n) && fence[AT(a, n)] != 0 && repeats < REPEATS -> repeats++; grant(a, n, proposal) } \
  :: d_step { FREE(a, n) && fence[AT(a, n)] != 0 && repeats < REPEATS && !has[AT(a, n)] -> \
       repeats++; grant(a, n, proposal); fence[AT(a, n)] = f }
#else
#define REPEATED(a, n, proposal)
#endif
#if ASKED_AGAIN
#define ANSWERS(a, n) \
  :: d_step { owner[KEY_AT(a, n)] == OWNER(a) && !has[AT(a, n)] && fence[AT(a, n)] != 0 && \
       fence[AT(a, n)] != counter[n] -> \
       f = counter[n]; fence[AT(a, n)] = f; skip }
#else
#define ANSWERS(a, n)
#endif
#if PROPOSALS
#define PROPOSED(a, n) GRANTS(a, n, PROPOSALS) REPEATED(a, n, PROPOSALS)
#else
#define PROPOSED(a, n)
#endif
#if VARIANT == NO_WRITE_BACK
#define ACKNOWLEDGES(a, n)
#else
#define ACKNOWLEDGES(a, n) \
  :: d_step { T[a] != 0 && ANSWERED_T(a, n) && !has[AT(a, n)] && GOES_ON(a) -> has[AT(a, n)] = 1; check(a); skip } \
  :: d_step { WRITES_BACK(a, n) && AGREES(a, n) && !has[AT(a, n)] && GOES_ON(a) -> acknowledge(a, n); check(a); skip } \
  UNHEARD(a, n)
#endif
/* A write-back whose reply is lost. */
#if AGAIN && VARIANT != CUT
#define UNHEARD(a, n) \
  :: d_step { WRITES_BACK(a, n) && AGREES(a, n) && counter[n] < T[a] -> counter[n]++ } /* to T, or to an earlier T */
#else
#define UNHEARD(a, n) \
  :: d_step { WRITES_BACK(a, n) && AGREES(a, n) && counter[n] < T[a] -> write_back(a, n) }
#endif
#define REFUSED(a, n) (T[a] != 0 && !OUT(a) && GOES_ON(a) && fence[AT(a, n)] != 0 && fence[AT(a, n)] <= T[a] && \
  owner[KEY_AT(a, n)] == OWNER(a) && counter[n] > T[a])
#if AGAIN && PROGRESS && A == 1
#define WRITES_AGAIN(a, n) \
  :: d_step { REFUSED(a, n) -> assert(!refused); refused = 1; \
       f = (PROPOSES && FRESH > counter[n] -> FRESH : counter[n]); again(a, f); skip }
#elif AGAIN
#define WRITES_AGAIN(a, n) \
  :: d_step { REFUSED(a, n) -> again(a, counter[n]); skip }
#else
#define WRITES_AGAIN(a, n)
#endif
/* A fresh proposal, or a late answer: T grows at any time, to any number up to FRESH. */
#if PROPOSES && !PROGRESS
#define LARGER(a) :: d_step { T[a] != 0 && T[a] < FRESH && !OUT(a) && GOES_ON(a) -> again(a, T[a] + 1); skip }
#else
#define LARGER(a)
#endif
#if PROGRESS
#define VANISHES(k, n)
#else
#if TIMELY
#define MAY_VANISH(k, n) (owner[(k)*N + n] != 0 && over[owner[(k)*N + n] - 1])
#else
#define MAY_VANISH(k, n) (owner[(k)*N + n] != 0)
#endif
#if REPEATS
#define VANISHES(k, n) :: d_step { MAY_VANISH(k, n) -> owner[(k)*N + n] = 0; granted[(k)*N + n] = 0 }
#else
#define VANISHES(k, n) :: d_step { MAY_VANISH(k, n) -> owner[(k)*N + n] = 0 }
#endif
#endif
#define STEPS(a, n) GRANTS(a, n, 0) REPEATED(a, n, 0) PROPOSED(a, n) ANSWERS(a, n) ACKNOWLEDGES(a, n) WRITES_AGAIN(a, n) \
  :: d_step { MAY_WIN(a, n) -> win(a, n); skip }

/* What can happen to node n by itself. */
#define OTHERS(n) :: d_step { counter[n] < LIMIT -> counter[n]++ } /* another key is granted, or its fence written back */
#if KEYS == 2
#define ALONE(n) OTHERS(n) VANISHES(0, n) VANISHES(1, n)
#else
#define ALONE(n) OTHERS(n) VANISHES(0, n)
#endif

#if N == 2
#define NODES(a) STEPS(a, 0) STEPS(a, 1) LARGER(a)
#else
#define NODES(a) STEPS(a, 0) STEPS(a, 1) STEPS(a, 2) LARGER(a)
#endif

active proctype world() {
  /* Nodes are alike, so that it is enough to look at counters in order. */
  if
  :: skip
#if COUNTERS
  :: d_step { counter[N-1] = 1 }
  :: d_step { counter[N-1] = 1; counter[N-2] = 1 }
#endif
  fi;
#if !PROGRESS
end:
#endif
  do
#if PROGRESS && A == 1
  :: OUT(0) -> break
#elif PROGRESS && A == 2
  :: OUT(0) && OUT(1) -> break
#elif PROGRESS
  :: OUT(0) && OUT(1) && OUT(2) -> break
#endif
  ALONE(0)
  ALONE(1)
#if N > 2
  ALONE(2)
#endif
  NODES(0)
#if A > 1
  NODES(1)
#endif
#if A > 2
  NODES(2)
#endif
#if TIMELY
  :: !over[0] -> over[0] = 1
#if A > 1
  :: !over[1] -> over[1] = 1
#endif
#if A > 2
  :: !over[2] -> over[2] = 1
#endif
#endif
  od
}
