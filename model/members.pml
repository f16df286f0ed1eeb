/* members: the nodes of a deployment change while clients lock, and there is one holder all the
 * time (R10).
 *
 * A configuration is a number with one or two lists of nodes, and each node stores one. An operator
 * goes from list L to list M:
 *
 *   1  L           all nodes of L begin with it
 *   2  L and M     a round needs a majority of each
 *   3  M
 *
 * With OPERATORS=2, another operator wants list K. If it finds the change to M, it finishes that
 * first:
 *
 *   4  L and K     5  M and K     6  K
 *
 * The rule (RIGHT):
 *   node       It serves grants and extends of its own configuration only. A client with a lower
 *              one is told the node's, and begins the round again. A higher one is taken over from
 *              the client.
 *   new node   A node without a configuration is new, or has lost its data. When it gets one, it
 *              waits until all leases of that moment are over. A client gives it one only if a
 *              majority confirms that one or a lower one, or if all nodes of the list answer and
 *              none has a higher one.
 *   operator   It works only while it holds the operators' lock, and first looks at a majority for
 *              a change that was begun. M alone follows when a majority of L has had both lists for
 *              as long as a lease lasts, and each of them, looked at once more, still says so.
 *
 * An operator dies, or loses its lock, at any moment. What it has sent may arrive later.
 *
 * There is no clock. A wait that begins now is over when each lease and each round of now is over,
 * or was extended by a round that began later. So a wait is the set of clients of which that is not
 * true yet.
 *
 * Claim: two clients never hold the key at the same time.
 */

/* Bounds. */
#ifndef OPERATORS
#define OPERATORS 1
#endif
#ifndef LOSSES
#define LOSSES 0    /* how often a node loses its data */
#endif
#ifndef TAKE_BACK
#define TAKE_BACK 0 /* 1: a node that waits grants the key of a held lease to its holder again */
#endif

/* The right rule, and wrong ones. */
#define RIGHT        0
#define ONE_STEP     1  /* M follows L at once */
#define ONE_MAJORITY 2  /* with two lists, a majority of all their nodes is enough */
#define ANY_NUMBER   3  /* nodes do not compare configurations */
#define OLD_EXTENDS  4  /* nodes extend for clients with an old configuration */
#define ANY_CLIENT   5  /* a new node takes the configuration of whoever comes first */
#define NO_WAIT      6  /* M follows as soon as a majority of L has both lists */
#define ONE_LOOK     7  /* the operator does not look once more */
#define LOOSE_LOOK   8  /* it looks whether a node has both lists, and not for how long */
#define NO_LOCK      9  /* an operator goes on without the lock */
#define UNFINISHED   10 /* an operator does not finish the change that it finds */
#define ONLY_NODE    11 /* the right rule, where the only node of L may lose its data */
#define CANARY       12 /* the right rule, with the claim that the last list is never in use */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

/*
 * NO_LOCK: changing the nodes after losing the operator's lock. Operator A is replacing list L with M, while
 * operator B is replacing L with K. B reads a majority of L and sees no change in progress. A, whose lock has
 * expired, then stores the joint list of L and M on those nodes, waits, and publishes M. Next, B stores its own
 * joint list of L and K, with a higher version number. One client gets majorities of L and K while another gets
 * a majority of M, so the key has two holders.
 */

/* The lists, as sets of nodes. */
#if GROW        /* one node becomes three */
#define N 3
#define L 1     /* node 0 */
#define M 7     /* nodes 0, 1, 2 */
#define K 2     /* node 1 */
#elif SHRINK    /* three nodes become one */
#define N 3
#define L 7     /* nodes 0, 1, 2 */
#define M 4     /* node 2 */
#define K 1     /* node 0 */
#elif SPLIT     /* two nodes become one: the operators want different ones */
#define N 2
#define L 3     /* nodes 0, 1 */
#define M 2     /* node 1 */
#define K 1     /* node 0 */
#else           /* one of three nodes is replaced */
#define N 4
#define L 7     /* nodes 0, 1, 2 */
#define M 14    /* nodes 1, 2, 3 */
#define K 13    /* nodes 0, 2, 3 */
#endif
#define FIRST(c) ((c) <= 2 || (c) == 4 -> L : ((c) == 6 -> K : M))
#define SECOND(c) ((c) == 1 -> L : ((c) <= 3 -> M : K))
#define MEMBERS(c) (FIRST(c) | SECOND(c))
#define NEXT(c) ((c) == 2 -> 3 : 6)

#if N == 2
#define EACH_NODE(step, x) step(x, 0) step(x, 1)
#define SET(has, x) (has(x, 0) | has(x, 1) << 1)
#elif N == 3
#define EACH_NODE(step, x) step(x, 0) step(x, 1) step(x, 2)
#define SET(has, x) (has(x, 0) | has(x, 1) << 1 | has(x, 2) << 2)
#else
#define EACH_NODE(step, x) step(x, 0) step(x, 1) step(x, 2) step(x, 3)
#define SET(has, x) (has(x, 0) | has(x, 1) << 1 | has(x, 2) << 2 | has(x, 3) << 3)
#endif
#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))
#define MAJORITY(set, list) (2 * COUNT((set) & (list)) > COUNT(list))
#if VARIANT == ONE_MAJORITY
#define WINS(set, c) MAJORITY(set, MEMBERS(c))
#else
#define WINS(set, c) (MAJORITY(set, FIRST(c)) && MAJORITY(set, SECOND(c)))
#endif

/* The nodes. */
byte conf[N];    /* configuration; 0: none */
byte owner[N];   /* p+1 for client p; 0 for none */
byte ready[N];   /* the wait after which it grants */
byte known[N];   /* the wait after which every lease was extended with its configuration, or a newer one */

/* The clients. */
byte mine[2];    /* configuration */
byte votes[2];   /* nodes, in the round under way */
bit  held[2];
bit  asking[2];  /* a round is under way */
bit  crossed[2]; /* a wait has begun since that round began */

/* The operators. */
#define LOOKING  0 /* for a change that was begun */
#define GIVING   1 /* gives out both lists, and notes which nodes have had them for long enough */
#define CHECKING 2 /* looks at these once more */
#define DONE     3 /* gives out the new list alone */
byte phase[OPERATORS];
byte change[OPERATORS]; /* the configuration with two lists */
byte noted[OPERATORS];  /* nodes */
byte locked;            /* the operator that has the lock */

byte losses;
byte i;                 /* of a loop, after which it is always N */

inline wait_begins() {
  crossed[0] = crossed[0] || asking[0];
  crossed[1] = crossed[1] || asking[1]
}

/* not_awaited: no wait is for client p any more. */
inline not_awaited(p) {
  for (i : 0 .. N-1) { ready[i] = ready[i] & ~BIT(p); known[i] = known[i] & ~BIT(p) }
}

inline end_round(p) { asking[p] = 0; crossed[p] = 0; votes[p] = 0 }

/* give_up: the client's keys no longer matter. One that is still there is as good as a node that
 * does not answer. */
inline give_up(p) {
  held[p] = 0;
  end_round(p);
  for (i : 0 .. N-1) { owner[i] = (owner[i] == p+1 -> 0 : owner[i]) }
  not_awaited(p)
}

inline hold(p) {
  assert(!held[1-p]);
  assert(VARIANT != CANARY || mine[p] != (OPERATORS == 2 -> 6 : 3));
  held[p] = 1;
  if
  :: !crossed[p] -> not_awaited(p)
  :: else
  fi;
  end_round(p)
}

/* take: node n takes over configuration c. */
#define ACTIVE ((held[0] || asking[0]) | (held[1] || asking[1]) << 1)
inline take(n, c) {
  ready[n] = (conf[n] == 0 -> ACTIVE : ready[n]);
  known[n] = ACTIVE;
  conf[n] = c;
  wait_begins()
}

#define CONFIRMS(p, n) (conf[n] > 0 && conf[n] <= mine[p])
#define HIGHER(p, n) (conf[n] > mine[p])
#define MAY_GIVE(p) (VARIANT == ANY_CLIENT || WINS(SET(CONFIRMS, p), mine[p]) || (SET(HIGHER, p) & MEMBERS(mine[p])) == 0)

#if VARIANT == OLD_EXTENDS
#define SERVES(p, n) (conf[n] <= mine[p] || held[p] && owner[n] == p+1)
#else
#define SERVES(p, n) (conf[n] <= mine[p] || VARIANT == ANY_NUMBER)
#endif
#define FREE(p, n) (owner[n] == 0 && ((ready[n] & ~BIT(p)) == 0 || TAKE_BACK && held[p]))

/* ask: client p asks node n for a grant, or to extend its lease. */
inline ask(p, n) {
  if
  :: !SERVES(p, n) -> mine[p] = conf[n]; votes[p] = 0
  :: else ->
     if
     :: conf[n] < mine[p] -> take(n, mine[p])
     :: else
     fi;
     if
     :: owner[n] == p+1 -> votes[p] = votes[p] | BIT(n)
     :: FREE(p, n) ->
        owner[n] = p+1;
        votes[p] = (held[p] -> votes[p] : votes[p] | BIT(n)) /* R7: it counts in a later extend */
     :: else
     fi
  fi
}

#define ASK(p, n) \
  :: d_step { asking[p] && HAS(MEMBERS(mine[p]), n) && !HAS(votes[p], n) && (conf[n] > 0 || MAY_GIVE(p)) -> ask(p, n); skip }

#define CLIENT(p) EACH_NODE(ASK, p) \
  :: d_step { !asking[p] -> asking[p] = 1 } \
  :: d_step { asking[p] && WINS(votes[p], mine[p]) -> hold(p); skip } \
  :: d_step { asking[p] && held[p] -> end_round(p); skip } /* an extend fails, and the lease goes on */ \
  :: d_step { asking[p] || held[p] -> give_up(p); skip }

/* look: operator o looks at node n for a change that was begun. */
inline look(o, n) {
  noted[o] = noted[o] | BIT(n);
  change[o] = (conf[n] > change[o] -> conf[n] : change[o]);
  if
  :: MAJORITY(noted[o], L) ->
     change[o] = (change[o] <= 1 || VARIANT == UNFINISHED -> 4 : (change[o] == 3 -> 5 : change[o]));
     phase[o] = GIVING;
     noted[o] = 0
  :: else
  fi
}

#define WAITED(n) (known[n] == 0 || VARIANT == NO_WAIT)

/* note: node n has had both lists for long enough. */
inline note(o, n) {
  noted[o] = noted[o] | BIT(n);
  if
  :: MAJORITY(noted[o], FIRST(change[o])) ->
     phase[o] = (VARIANT == ONE_LOOK -> DONE : CHECKING)
  :: else
  fi
}

/* check: if all of them still have, there was a moment at which a majority had. */
inline check(o, n) {
  noted[o] = noted[o] & ~BIT(n);
  if
  :: conf[n] != change[o] || !WAITED(n) && VARIANT != LOOSE_LOOK -> phase[o] = GIVING; noted[o] = 0
  :: else -> phase[o] = (noted[o] == 0 -> DONE : CHECKING)
  fi
}

#define LOCKED(o) (locked == (o) || VARIANT == NO_LOCK)
/* A node of the old list that has lost its data gets its configuration from clients. */
#define TAKES(n, c, old) (HAS(MEMBERS(c), n) && conf[n] < (c) && (conf[n] > 0 || !HAS(old, n)))

#define WORK(o, n) \
  :: d_step { phase[o] == LOOKING && LOCKED(o) && HAS(L & ~noted[o], n) && conf[n] > 0 -> look(o, n); skip } \
  :: d_step { phase[o] >= GIVING && TAKES(n, change[o], FIRST(change[o])) && VARIANT != ONE_STEP -> take(n, change[o]); skip } \
  :: d_step { phase[o] == GIVING && LOCKED(o) && HAS(FIRST(change[o]) & ~noted[o], n) && conf[n] == change[o] && WAITED(n) -> \
       note(o, n); skip } \
  :: d_step { phase[o] == CHECKING && LOCKED(o) && HAS(noted[o], n) -> check(o, n); skip } \
  :: d_step { (phase[o] == DONE || VARIANT == ONE_STEP) && TAKES(n, NEXT(change[o]), FIRST(change[o])) -> take(n, NEXT(change[o])); skip }

inline lose(n) {
  losses++;
  conf[n] = 0; owner[n] = 0; ready[n] = 0; known[n] = 0;
  wait_begins()
}
/* Nobody else remembers that the only node of a list was replaced. */
#define REPLACED(list) ((list) == L || OPERATORS == 2 && (list) == M)
#define LOSE(most, n) :: d_step { losses < most && conf[n] > 0 && (!REPLACED(BIT(n)) || VARIANT == ONLY_NODE) -> lose(n); skip }

active proctype world() {
  d_step {
    for (i : 0 .. N-1) { conf[i] = HAS(L, i) }
    mine[0] = 1; mine[1] = 1;
    phase[0] = GIVING; change[0] = 2
  }
end:
  do
#if OPERATORS == 2
  EACH_NODE(WORK, 1)
  :: d_step { phase[1] == DONE && change[1] == 2 && LOCKED(1) -> change[1] = 5; phase[1] = GIVING; noted[1] = 0 }
#endif
  EACH_NODE(WORK, 0)
#if OPERATORS == 2
  :: d_step { locked == 0 -> locked = 1 } /* the first operator has died, or its lock has expired */
#endif
  CLIENT(0)
  CLIENT(1)
#if LOSSES
  EACH_NODE(LOSE, LOSSES)
#endif
#if VARIANT == ANY_NUMBER
  :: d_step { !asking[1] && !held[1] && mine[1] < 3 -> mine[1]++ } /* by any node */
#endif
  od
}
