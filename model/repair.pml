/* repair: operators repair the key of a ticket, and change the nodes, while the ticket is made,
 * used and unlocked. ticket.pml has Detach and Resume alone, with time and fences.
 *
 * The holder of a lease with the owner OLD has begun Detach. Workers resume the ticket any number
 * of times, each time with a new owner, which keeps the ticket's TTL until it is extended. The undo
 * of a Resume that has failed puts the ticket back. A value is long-lived if it outlasts a restart
 * wait.
 *
 * The rule (RIGHT):
 *   node      It serves no Resume in its restart wait. Each write of a repair names the value that
 *             it replaces, and is void once the node has restarted or has a newer configuration.
 *   held      A majority of the old list shows the ticket. A free key first gets a reservation
 *             with a random id. The ticket replaces the reservation if a look that began
 *             afterwards finds it held. A note makes room for it if that majority shows it
 *             long-lived, and no change is under way. The owner of a failed Resume never does.
 *   over      A majority of the old list are witnesses, in one look that is shorter than a restart
 *             wait. A witness is in no restart wait and shows nothing long-lived. If it shows an
 *             owner, it counts only when the Detach is decided. The ticket is then deleted.
 *   in doubt  The ticket is not copied. A note, which Resume cannot take, goes to free nodes in
 *             their restart wait. In the last repair of a change it goes to the nodes of the new
 *             list, where it also replaces the ticket and the owners of failed Resumes.
 *   change    The new list counts alone after a look in which a majority of it shows what the last
 *             repair wants: the held ticket, or notes, or neither these nor a reservation.
 *   unlock    It deletes the ticket, its note and its reservations, and leaves a tombstone, which
 *             refuses reservations until the unlock is over.
 *
 * A look reads one node after the other, and skips nodes that are away. Writes come as late as
 * they like, or never. Copying, deleting and the last repair go on side by side here, each with
 * looks of its own, and again and again. So it does not matter who does them: an operator, or the
 * holder of the ticket.
 *
 * There is no clock. What votes.pml and members.pml show is taken as given: when a restart wait
 * ends, or the last repair begins, every lease is over or has its majorities. Once the new list
 * counts alone, repairers that still have the old one copy, but do not find a ticket over.
 *
 * The ticket is good until it is used, or the nodes that lack it become a majority by a loss.
 * Claims:
 *   exclusion   while a lease is held or the ticket is good, no majority would grant the key to a
 *               stranger; while a lease is held, no majority would grant a Resume;
 *   spent       a used or unlocked ticket works again only if the nodes that missed this, or lost
 *               their last writes, are a majority;
 *   kept        repair never finds a good ticket over, or one that is being made.
 */

/* Bounds. */
#ifndef WORKERS
#define WORKERS 1   /* Resumes at a time: 1 or 2 */
#endif
#ifndef COPIERS
#define COPIERS 1   /* copies at a time: 1 or 2 */
#endif
#ifndef LOSSES
#define LOSSES 0    /* how often a node loses its data, or its last writes */
#endif
#ifndef UNLOCK
#define UNLOCK 1    /* 0: nobody unlocks by the ticket */
#endif

/* The right rule, and wrong ones. */
#define RIGHT           0
#define RESUME_IN_WAIT  1  /* a node serves Resume in its restart wait */
#define COPY_IN_DOUBT   2  /* a node in its restart wait gets a ticket that any node shows */
#define ONE_STEP        3  /* a held ticket is copied without a reservation */
#define DELETES_OWNER   4  /* the owner of a failed Resume makes room for a held ticket */
#define ANY_LIST        5  /* a node takes a copy from a repairer that has an older list */
#define WAITING_WITNESS 6  /* a node in its restart wait is a witness */
#define UNSETTLED       7  /* a node that shows an owner is a witness at once */
#define HELD_OWNER      8  /* nodes that show a long-lived owner are witnesses if they are a majority */
#define SLOW_LOOK       9  /* a look may take longer than a restart wait */
#define BLIND_DELETE    10 /* a delete does not compare the value */
#define NO_TOMBSTONE    11 /* unlocking by the ticket only deletes */
#define LEAVES_TICKET   12 /* the last repair leaves a ticket in doubt on the new list */
#define LEAVES_OWNER    13 /* it leaves the owner of a failed Resume there */
#define LEAVES_RESERVED 14 /* it leaves the reservations of other repairers */
#define DELETES_NOTES   15 /* notes make room for a held ticket during a change, too */
#define BRIEF_COUNTS    16 /* notes make room for a ticket that is about to expire on one of its nodes */
#define CANARY          17 /* the right rule, with the claim that no Resume needs a copy */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

/*
 * NO_TOMBSTONE: unlocking without a tombstone. X, Y and Z store a ticket. Its holder unlocks it, and X deletes
 * it. A repair finds the ticket on Y and Z, which are a majority, and copies it back to X. Y then deletes it,
 * and the unlock succeeds while Z is unreachable. The ticket is now valid again on X and Z.
 */

/* The old list L and the new list M, as sets of nodes. */
#if GROW        /* one node becomes three */
#define N 3
#define L 1
#define M 7
#elif SHRINK    /* three nodes become one */
#define N 3
#define L 7
#define M 4
#elif REPLACE   /* one of three nodes is replaced */
#define N 4
#define L 7
#define M 14
#else           /* three nodes stay */
#define N 3
#define L 7
#define M 7
#endif
#define CHANGE (L != M)

#if N == 3
#define EACH_NODE(step, x) step(x, 0) step(x, 1) step(x, 2)
#define SET(has, x) (has(x, 0) | has(x, 1) << 1 | has(x, 2) << 2)
#else
#define EACH_NODE(step, x) step(x, 0) step(x, 1) step(x, 2) step(x, 3)
#define SET(has, x) (has(x, 0) | has(x, 1) << 1 | has(x, 2) << 2 | has(x, 3) << 3)
#endif
#define BIT(n) (1 << (n))
#define HAS(set, n) ((set) >> (n) & 1)
/* Bit s of 65256 says whether the set s has two nodes or more. Lists have one node or three. */
#define MAJORITY(set, list) (((list) & ((list) - 1)) == 0 -> ((set) & (list)) != 0 : HAS(65256, (set) & (list)))

/* The change. */
#define JOINT 0 /* a majority of L may still be enough; without a change, it stays so */
#define LAST  1 /* a round needs a majority of each list, and the last repair is under way */
#define ALONE 2 /* M counts alone */
byte stage;
#if CHANGE
#define WINS_IN(set, s) ((s == ALONE || MAJORITY(set, L)) && (s == JOINT || MAJORITY(set, M)))
#else
#define WINS_IN(set, s) MAJORITY(set, L)
#endif
#define WINS(set) WINS_IN(set, stage)

/* The nodes. */
#define FREE 0
#define OLD 1
#define TICKET 2
#define NOTE 3
#define RESERVED(c) (4 + (c))
#define OWNER(w) (6 + (w))
#define BRIEF 8  /* added to a ticket or an owner that is not long-lived */
byte value[N];
byte waiting;    /* nodes in their restart wait */
byte moved;      /* nodes that know that M counts alone */
byte tombstones; /* nodes that the unlock under way has reached */
byte losses;
#define IS(v, n) (value[n] == (v))
#define IS_ANY(v, n) ((value[n] & ~BRIEF) == (v)) /* brief or not */
#define SHOWS_RESERVATION(n) (IS(RESERVED(0), n) || IS(RESERVED(1), n))
#define RESUMABLE(x, n) (IS_ANY(TICKET, n) || IS(OLD, n))

/* The first holder. */
bit  detaching = 1;
byte detached;   /* nodes that have acknowledged it */

/* The workers. */
#define IDLE     0
#define ASKING   1
#define HOLDING  2
#define FAILED   3
byte phase[2];
byte votes[2];
#define OWNS(w) SET(IS_ANY, OWNER(w))
#define FAILED_OWNER(n) (IS(OWNER(0), n) && phase[0] == FAILED || IS(OWNER(1), n) && phase[1] == FAILED)

/* The repairers. */
byte shown[COPIERS]; /* nodes that have shown the ticket in a copier's look */
bit  sawBrief[COPIERS]; /* one of these was not long-lived */
byte witnesses;
bit  crossed;        /* a restart wait has begun during a look for witnesses */
byte doomed;         /* for BLIND_DELETE: nodes to which a delete is on its way */

/* The last look of a change: what it is to find, and the nodes of each list that have shown it. */
#define FINDS_HELD  1
#define FINDS_NOTES 2
#define FINDS_NONE  3
byte finds, inOld, inNew;

/* What only the claims know. */
bit  good = 1;
byte spent;      /* nodes that have carried out its use, while they are a majority */
byte spentIn;    /* the stage of that use */
byte outdated;   /* copiers since whose look a node has lost data */
byte copies;     /* for CANARY: nodes that have the ticket from a copy */

hidden byte set; /* of one step; not part of the state */

#define KEEPS(x, n) (IS(TICKET, n) || IS(NOTE, n) || IS(OWNER(0), n) || IS(OWNER(1), n) || detaching && IS(OLD, n))
#define KEEPERS SET(KEEPS, 0) /* nodes that keep the key taken for the ticket */

/* spend: the nodes in set have carried out the use of the ticket. */
inline spend() {
  spent = (WINS(set) -> set : 0);
  spentIn = (spent -> stage : 0);
  good = 0;
  witnesses = 0
}

/* Detach. Without a change, a node that it has missed keeps OLD for a while. */

inline detach_returns() {
  detaching = 0; detached = 0;
  set = KEEPERS;
  good = good && WINS(set);
#if CHANGE
  for (set : 0 .. N-1) { value[set] = (IS(OLD, set) -> FREE : value[set]) }
#endif
}

/* A Detach has a deadline (R4), which has passed when its ticket has settled. */
#define IN_TIME(n) (detaching || !HAS(witnesses, n))
#define DETACH(x, n) \
  :: d_step { IS(OLD, n) && IN_TIME(n) -> value[n] = TICKET; detached = (detaching -> detached | BIT(n) : 0) } \
  :: d_step { IS(OLD, n) && !detaching || IS(TICKET + BRIEF, n) -> value[n] = FREE } /* it expires */

/* Resume. */

#define ASKED(n) (stage != ALONE || HAS(M, n))
inline bring_list(n) { moved = (stage == ALONE -> moved | BIT(n) : 0) }

inline grant(w, n) {
  value[n] = (IS(TICKET, n) -> OWNER(w) : OWNER(w) + BRIEF);
  phase[w] = ASKING;
  votes[w] = votes[w] | BIT(n);
  bring_list(n)
}

inline win(w) {
  assert(phase[1-w] != HOLDING); /* exclusion */
  assert(VARIANT != CANARY || (votes[w] & copies) == 0 || CHANGE && stage != ALONE);
  phase[w] = HOLDING;
  set = votes[w] & OWNS(w);
  spend();
  votes[w] = 0;
  for (set : 0 .. N-1) { value[set] = (IS(OWNER(w), set) -> OWNER(w) + BRIEF : value[set]) }
}

/* release: keys that a release misses could only refuse others, so all go at once. */
inline release(w) {
  phase[w] = IDLE;
  for (set : 0 .. N-1) { value[set] = (IS_ANY(OWNER(w), set) -> FREE : value[set]) }
}

#define SERVES(n) (!HAS(waiting, n) || VARIANT == RESUME_IN_WAIT)
/* R6: a node gives a holder its key only when the votes that it has forgotten are void. */
#define GIVES_BACK(w, n) ((IS(FREE, n) || RESUMABLE(0, n)) && !HAS(votes[1-w], n))
#define WORK(w, n) \
  :: d_step { !detaching && phase[w] <= ASKING && ASKED(n) && SERVES(n) && RESUMABLE(0, n) -> grant(w, n) } \
  :: d_step { phase[w] == HOLDING && ASKED(n) && GIVES_BACK(w, n) -> /* an extend */ \
       value[n] = OWNER(w) + BRIEF; bring_list(n) } \
  :: d_step { phase[w] == FAILED && IS_ANY(OWNER(w), n) -> value[n] = TICKET + (value[n] & BRIEF) } /* the undo */ \
  :: d_step { phase[w] == FAILED && IS(OWNER(w) + BRIEF, n) -> value[n] = FREE } /* it expires */

#define WORKER(w) EACH_NODE(WORK, w) \
  :: d_step { phase[w] == ASKING && WINS(votes[w]) -> win(w); skip } \
  :: d_step { phase[w] == ASKING -> phase[w] = FAILED; votes[w] = 0 } \
  :: d_step { phase[w] == HOLDING || phase[w] == FAILED && OWNS(w) == 0 -> release(w); skip }

/* Unlocking by the ticket. A node that shows the owner of a Resume misses it. */

inline unlock(n) {
  value[n] = (SHOWS_RESERVATION(n) && VARIANT == NO_TOMBSTONE -> value[n] : FREE);
  tombstones = tombstones | BIT(n);
  bring_list(n);
  good = 0;
  witnesses = 0
}

#define UNLOCKS(x, n) \
  :: d_step { !detaching && !spent && ASKED(n) && !HAS(tombstones, n) && (value[n] & ~BRIEF) < OWNER(0) -> unlock(n) }

/* Held: the copy. The reservations of a copier's pass are those from before its look. */

#define TAKES_WRITES(n) (!HAS(moved, n) || VARIANT == ANY_LIST)
#define REFUSES_COPY(n) (HAS(tombstones, n) && VARIANT != NO_TOMBSTONE)
#define HELD(c) MAJORITY(shown[c], L)
#if VARIANT == COPY_IN_DOUBT
#define COPIES(c, n) (IS(RESERVED(c), n) && (HELD(c) || shown[c] && HAS(waiting, n)))
#elif VARIANT == ONE_STEP
#define COPIES(c, n) (IS(FREE, n) && HELD(c) && !HAS(shown[c], n) && !REFUSES_COPY(n))
#else
#define COPIES(c, n) (IS(RESERVED(c), n) && HELD(c))
#endif
#define NOTES_GO (!CHANGE || VARIANT == DELETES_NOTES)
#define MAKES_ROOM(n) (IS(NOTE, n) && NOTES_GO || FAILED_OWNER(n) && VARIANT == DELETES_OWNER)

inline see(c, n) {
  shown[c] = shown[c] | BIT(n);
  sawBrief[c] = sawBrief[c] || !IS(TICKET, n) && LOSSES > 0 && VARIANT != BRIEF_COUNTS
}

/* make_room: after a loss that the look has not seen, the ticket may be left on a minority. */
inline make_room(c, n) {
  value[n] = FREE;
  set = KEEPERS;
  good = good && (!HAS(outdated, c) || MAJORITY(set, L))
}

#define HAS_WORK(c) (SET(IS, RESERVED(c)) || SET(IS, NOTE) && NOTES_GO || VARIANT == ONE_STEP || VARIANT == DELETES_OWNER)
#define COPY(c, n) \
  :: d_step { !shown[c] && IS(FREE, n) && TAKES_WRITES(n) && !REFUSES_COPY(n) && VARIANT != ONE_STEP -> value[n] = RESERVED(c) } \
  :: d_step { IS(RESERVED(c), n) -> value[n] = FREE } /* it expires, or the last repair removes it */ \
  :: d_step { HAS(L & ~shown[c], n) && !HELD(c) && IS_ANY(TICKET, n) && HAS_WORK(c) -> see(c, n) } \
  :: d_step { COPIES(c, n) && TAKES_WRITES(n) -> value[n] = TICKET; copies = (VARIANT == CANARY -> copies | BIT(n) : 0) } \
  :: d_step { HELD(c) && !sawBrief[c] && !HAS(shown[c], n) && MAKES_ROOM(n) && TAKES_WRITES(n) -> make_room(c, n) }

#define COPIER(c) EACH_NODE(COPY, c) \
  :: d_step { shown[c] && SET(IS, RESERVED(c)) == 0 -> shown[c] = 0; sawBrief[c] = 0; outdated = outdated & ~BIT(c) }

/* Over: the delete. A ticket that is no longer good may be deleted here without any look, so that
 * witnesses need to be counted only while it is good. */

#define OVER (!good && !detaching)
#define COUNTS_WITNESSES (stage != ALONE && !finds && (!OVER || VARIANT == BLIND_DELETE))

#define SHOWS_OWNER(n) (IS(OLD, n) || value[n] >= OWNER(0) + BRIEF)
#define SETTLED (!detaching || VARIANT == UNSETTLED)
#define REMEMBERS(n) (!HAS(waiting, n) || VARIANT == WAITING_WITNESS)
#if VARIANT == HELD_OWNER
#define WITNESS(n) (IS(OWNER(0), n) && MAJORITY(SET(IS, OWNER(0)), L))
#else
#define WITNESS(n) (REMEMBERS(n) && (IS(FREE, n) || SHOWS_RESERVATION(n) || SHOWS_OWNER(n) && SETTLED))
#endif

inline witness(n) {
  witnesses = witnesses | BIT(n);
  if
  :: MAJORITY(witnesses, L) ->
     assert(OVER); /* kept */
     witnesses = 0;
     crossed = 0;
     doomed = (VARIANT == BLIND_DELETE -> SET(IS, TICKET) : 0)
  :: else
  fi
}

#define DELETE(x, n) \
  :: d_step { COUNTS_WITNESSES && HAS(L & ~witnesses, n) && WITNESS(n) -> witness(n); skip } \
  :: d_step { OVER && TAKES_WRITES(n) && (IS(TICKET, n) || IS(NOTE, n) || FAILED_OWNER(n) || HAS(doomed, n)) -> \
       value[n] = FREE; doomed = doomed & ~BIT(n) }

/* In doubt: the note. A ticket can always be in doubt, because nodes may be away. */

#define LAST_NOTE(n) (stage != JOINT && HAS(M, n) && !detaching)
#define NOTES(x, n) \
  :: d_step { TAKES_WRITES(n) && (IS(FREE, n) && HAS(waiting, n) && good || LAST_NOTE(n) && (IS(FREE, n) || IS_ANY(TICKET, n) || FAILED_OWNER(n))) -> \
       value[n] = NOTE }

/* The change. */

#define IN_BOTH(set) WINS_IN(set, LAST)
#define MOVED(w) (phase[w] != HOLDING || IN_BOTH(OWNS(w)))
#define LEASES_MOVED ((!detaching || IN_BOTH(SET(RESUMABLE, 0))) && MOVED(0) && MOVED(1))

#define EMPTY(n) (IS(FREE, n) || SHOWS_OWNER(n) || SHOWS_RESERVATION(n) && VARIANT == LEAVES_RESERVED)
#define NOTED(n) (IS(NOTE, n) || IS(TICKET, n) && VARIANT == LEAVES_TICKET || FAILED_OWNER(n) && VARIANT == LEAVES_OWNER)
#define FITS_OLD(f, n) (f == FINDS_HELD && IS(TICKET, n) || f == FINDS_NONE && REMEMBERS(n) && EMPTY(n) && !OVER)
#define FITS_NEW(f, n) (f == FINDS_HELD && (IS(TICKET, n) || IS(NOTE, n)) || f == FINDS_NOTES && NOTED(n) || f == FINDS_NONE && EMPTY(n))
#define OLD_DONE (MAJORITY(inOld, L) || finds == FINDS_NOTES || finds == FINDS_NONE && OVER)

/* Once a majority has shown it, which one no longer matters. */
inline count(nodes, list, n) {
  nodes = nodes | BIT(n);
  nodes = (MAJORITY(nodes, list) -> list : nodes)
}

#define MAY_FIND(f) (stage == LAST && !witnesses && (finds == 0 || finds == f))
#define LAST_LOOK(f, n) \
  :: d_step { MAY_FIND(f) && HAS(L & ~inOld, n) && FITS_OLD(f, n) -> finds = f; count(inOld, L, n) } \
  :: d_step { MAY_FIND(f) && HAS(M & ~inNew, n) && FITS_NEW(f, n) -> finds = f; count(inNew, M, n) }

/* A round has one configuration from its start to its end. */
#define NO_ROUND (phase[0] != ASKING && phase[1] != ASKING && tombstones == 0)

/* Losses. A node that loses its last writes has the ticket again, or lacks it. */

inline lose(n, v) {
  losses++;
  value[n] = v;
  waiting = waiting | BIT(n);
  tombstones = tombstones & ~BIT(n);
  bring_list(n);
  outdated = (CHANGE -> 0 : (shown[0] > 0) | (COPIERS == 2 && shown[COPIERS-1] > 0) << 1);
  crossed = crossed || witnesses || finds == FINDS_NONE && inOld;
  set = KEEPERS;
  good = good && (stage == ALONE || MAJORITY(set, L)) && (stage == JOINT || !HAS(M, n) || MAJORITY(set, M));
  set = (v == TICKET -> spent & ~BIT(n) : spent);
  /* What the last repair has done to a ticket in doubt is among a node's last writes. */
  spent = (WINS_IN(set, spentIn) && !(v == TICKET && stage != JOINT && spentIn == JOINT && HAS(M, n)) -> set : 0);
  spentIn = (spent -> spentIn : 0)
}

#define OUTLASTS(w, n) (!HAS(votes[w], n) && (phase[w] != HOLDING || WINS(OWNS(w))))
#define WAIT_IS_OVER(n) (!detaching && OUTLASTS(0, n) && OUTLASTS(1, n) && (!crossed || VARIANT == SLOW_LOOK))
#define MAY_HAVE_HAD_IT(n) (OVER || KEEPS(0, n) && !IS(OLD, n) && !IS(NOTE, n))
#define LOSE(x, n) \
  :: d_step { losses < LOSSES -> lose(n, FREE) } \
  :: d_step { losses < LOSSES && MAY_HAVE_HAD_IT(n) -> lose(n, TICKET) } \
  :: d_step { HAS(waiting, n) && WAIT_IS_OVER(n) -> waiting = waiting & ~BIT(n) }

#define LEASE (phase[0] == HOLDING || phase[1] == HOLDING)

inline claims() {
  set = SET(IS, FREE) & ~waiting;
  assert(!(WINS(set) && (detaching || good || LEASE))); /* exclusion */
  set = SET(RESUMABLE, 0) & (VARIANT == RESUME_IN_WAIT -> 255 : ~waiting);
  assert(!(WINS(set) && LEASE)); /* exclusion */
  assert(!(WINS(set) && spent))  /* spent */
}

#define LOCKED(x, n) :: d_step { IS(FREE, n) -> value[n] = OLD }

active proctype world() {
  do
  EACH_NODE(LOCKED, 0)
  :: MAJORITY(SET(IS, OLD), L) -> break
  od;
end:
  do
  :: d_step { claims() }
  EACH_NODE(DETACH, 0)
  :: d_step { detaching && WINS(detached) -> detach_returns(); skip }
  WORKER(0)
#if WORKERS == 2
  WORKER(1)
#endif
#if UNLOCK
  EACH_NODE(UNLOCKS, 0)
  :: d_step { WINS(tombstones) -> set = tombstones; spend(); tombstones = 0 }
#endif
  COPIER(0)
#if COPIERS == 2
  COPIER(1)
#endif
  EACH_NODE(DELETE, 0)
  :: d_step { witnesses || finds || crossed -> witnesses = 0; finds = 0; inOld = 0; inNew = 0; crossed = 0 } /* looks end */
  EACH_NODE(NOTES, 0)
#if LOSSES
  EACH_NODE(LOSE, 0)
#endif
#if CHANGE
  :: d_step { stage == JOINT && LEASES_MOVED -> stage = LAST }
  EACH_NODE(LAST_LOOK, FINDS_HELD)
  EACH_NODE(LAST_LOOK, FINDS_NOTES)
  EACH_NODE(LAST_LOOK, FINDS_NONE)
  :: d_step { inNew == M && OLD_DONE && NO_ROUND -> stage = ALONE; witnesses = 0; finds = 0; inOld = 0; inNew = 0; crossed = 0 }
#endif
  od
}
