/* waiting: a LockAll that waits gets all its keys, without deadlock and without a second holder.
 *
 * Callers want overlapping sets of two keys. Each of them
 *
 *   (a) makes one round for the whole set: a node grants all keys to one new owner, or none;
 *   (b) if that round is lost, locks one key after the other in sorted order, and keeps the locks
 *       that it has while it waits for the next key;
 *   (c) ends these single locks in its own process, not on the nodes, and makes another round for
 *       the whole set. In this round a node also grants keys that still have the owner of this
 *       caller's single lock, and replaces that owner in the same step;
 *   (d) releases the owners of the single locks on all nodes, whether the round was won or lost. If
 *       it was lost, the caller also undoes the new owner, and begins again.
 *
 * FAULTS=0: there is no deadlock (an invalid end state for Spin), and no key is left when all
 *           callers have finished. Rounds that undo each other for ever are not looked for: real
 *           callers wait in a queue for each key.
 * FAULTS=1: two callers never believe to hold the same key, although replies are lost and callers
 *           give up at any time. What an ended round or lock has left on a node goes later, one key
 *           at a time, and late grants bring it back.
 *
 * Every try has new owners. Time is left out: no key expires while its round or its lock goes on.
 * Fences are in sets.pml.
 */

#ifndef FAULTS
#define FAULTS 0
#endif

/* The right rule, and wrong ones. */
#define RIGHT      0
#define UNSORTED   1 /* one caller locks its keys in the other order: deadlock */
#define TRUSTED    2 /* the single locks end only after the round for the set */
#define SAME_OWNER 3 /* the round for the set has the owner of the single locks, and replaces nothing */
#define OLD_STAYS  4 /* the owners of the single locks are released only when the round was lost */
#define NEVER_LOST 5 /* the right rule, with the claim that without faults the round in (c) is always won */
#define CANARY     6 /* the right rule, with the claim that the round in (c) is never won */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

/*
 * TRUSTED: trusting individual locks for too long. A caller has locked its keys one at a time on X and Z. It
 * starts the round that replaces those locks with a single lease on the whole set, but gives up after only X
 * has granted it. The undo frees the keys on X. Another caller, which already has Y, now acquires X as well,
 * while the first caller still trusts its individual locks.
 */

#define N 3          /* nodes */
#define NEED 2
#define KEYS 3

/* Owners of a key on a node: 0 for none, c for a single lock of caller c, or one of these. */
#if VARIANT == SAME_OWNER
#define SET(c) (c)
#else
#define SET(c) ((c) + 3)
#endif
#define ENDED 7      /* a round or lock that has ended */
byte owner[KEYS*N];

byte holder[KEYS];   /* the caller that believes to hold the key; 0 for none */
bit  replaces[4];    /* caller c has ended its single locks, and nodes may replace them */
byte finished;       /* callers */

hidden byte i;       /* of a loop; not part of the state */

#define HAS(k, n, o) (owner[(k)*N + (n)] == (o))
#define COUNT(k, o) (HAS(k, 0, o) + HAS(k, 1, o) + HAS(k, 2, o))

inline hold(k, c) {
  assert(holder[k] == 0);
  holder[k] = c
}

/* remove deletes key k where its owner is o: at once, or with faults at any later time. */
inline remove(k, o) {
  for (i : 0 .. N-1) { owner[(k)*N + i] = (HAS(k, i, o) -> (FAULTS -> ENDED : 0) : owner[(k)*N + i]) }
}

/* lock waits for a single key. A round begins only when a majority is free. */
#define GRANT_ONE(k, n, c) :: d_step { HAS(k, n, 0) && COUNT(k, 0) + COUNT(k, c) >= NEED -> owner[(k)*N + n] = c }
inline lock(k, c) {
  do
  :: d_step { COUNT(k, c) >= NEED -> hold(k, c) } break
  GRANT_ONE(k, 0, c) GRANT_ONE(k, 1, c) GRANT_ONE(k, 2, c)
  :: d_step { COUNT(k, c) > 0 && (FAULTS || COUNT(k, 0) + COUNT(k, c) < NEED) -> remove(k, c); skip } /* the round is lost */
#if FAULTS
  :: goto release
#endif
  od
}

/* The round for the set. */
#define GRANTED(n) (HAS(one, n, SET(c)) && HAS(two, n, SET(c)))
#define AVAILABLE(k, n) (HAS(k, n, 0) || replaces[c] && HAS(k, n, c))
#define GRANTS(n) (!GRANTED(n) && AVAILABLE(one, n) && AVAILABLE(two, n))
#define GRANT_ALL(n) :: d_step { GRANTS(n) -> owner[one*N + n] = SET(c); owner[two*N + n] = SET(c) }
#define VOTES (GRANTED(0) + GRANTED(1) + GRANTED(2))
#define LOST (VOTES < NEED && (FAULTS || VOTES + GRANTS(0) + GRANTS(1) + GRANTS(2) < NEED))

inline end_leases() {
  holder[one] = (holder[one] == c -> 0 : holder[one]);
  holder[two] = (holder[two] == c -> 0 : holder[two])
}

proctype caller(byte c; byte one; byte two) {
again:
  skip;
  do
  :: d_step { VOTES >= NEED ->
       assert(VARIANT != CANARY || !replaces[c]);
#if VARIANT == TRUSTED
       end_leases();
#endif
       hold(one, c);
       hold(two, c)
     }
     break
  GRANT_ALL(0) GRANT_ALL(1) GRANT_ALL(2)
  :: d_step { LOST ->
       assert(VARIANT != NEVER_LOST || !replaces[c]);
       remove(one, SET(c));
       remove(two, SET(c));
       skip
     }
     if
     :: replaces[c] -> goto release
     :: else
     fi;
     lock(one, c);
     lock(two, c);
     atomic {
#if VARIANT != TRUSTED
       end_leases();
#endif
       replaces[c] = 1
     }
  od;
#if VARIANT != OLD_STAYS
  atomic { remove(one, c); remove(two, c) }
#endif
  atomic {
    end_leases();
    remove(one, SET(c));
    remove(two, SET(c));
    replaces[c] = 0;
    finished++;
    assert(FAULTS || finished < 3 || COUNT(0, 0) + COUNT(1, 0) + COUNT(2, 0) == KEYS*N)
  }
  goto end;
release:
  atomic {
    end_leases();
    remove(one, c);
    remove(two, c);
    replaces[c] = 0
  }
  goto again;
end:
  skip
}

#if FAULTS
/* A late grant, and then a late undo or the end of the key's life. */
#define LATE(k, n) \
  :: d_step { HAS(k, n, 0) -> owner[(k)*N + n] = ENDED } \
  :: d_step { HAS(k, n, ENDED) || replaces[1] && HAS(k, n, 1) || replaces[2] && HAS(k, n, 2) -> owner[(k)*N + n] = 0 }
active proctype network() {
end:
  do
  LATE(0, 0) LATE(0, 1) LATE(0, 2)
  LATE(1, 0) LATE(1, 1) LATE(1, 2)
  od
}
#endif

init {
  atomic {
    run caller(1, 0, 1);
#if FAULTS
    run caller(2, 0, 1)
#else
    run caller(2, 1, 2);
#if VARIANT == UNSORTED
    run caller(3, 2, 0)
#else
    run caller(3, 0, 2)
#endif
#endif
  }
}
